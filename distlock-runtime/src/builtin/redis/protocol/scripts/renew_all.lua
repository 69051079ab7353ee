-- Renews several exclusive locks, skipping any that we no longer hold.
--
-- KEYS  the locks
-- ARGV  for each lock: our value (token and owner), and the ttl in milliseconds
--
-- Returns two values for each lock that wasn't renewed:
-- - The lock's zero-based index.
-- - 0 if we don't hold the lock, or -1 if it was revoked.

-- include value

-- Read all locks before renewing any, so that an error on one lock leaves them all unchanged.
local states = {}
for i, lock in ipairs(KEYS) do
  local value = redis.pcall('GET', lock)
  if type(value) == 'table' and value.err and not string.find(value.err, 'WRONGTYPE') then
    -- After this error, we don't know who holds the lock. Repeat the command without `pcall`, so
    -- that the script fails with an error that includes the line number.
    redis.call('GET', lock)
  end
  states[i] = state_of(value, ARGV[2 * i - 1]) or false
end
local lost = {}
for i, lock in ipairs(KEYS) do
  if states[i] ~= 'held' or redis.call('PEXPIRE', lock, ARGV[2 * i]) == 0 then
    lost[#lost + 1] = i - 1
    lost[#lost + 1] = states[i] == 'revoked' and -1 or 0
  end
end
return lost
