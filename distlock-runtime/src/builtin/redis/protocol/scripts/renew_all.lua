-- Extends those of several exclusive locks that are still ours.
--
-- KEYS  the locks
-- ARGV  for each lock our value (token and owner), and the ttl in milliseconds
--
-- Returns  for each lock that was not extended its index, counted from 0, and then 0 if it is not ours or -1 if it is revoked

-- include value

-- The script looks at all locks before it extends the first. So an error that is about one lock leaves all of them unchanged.
local states = {}
for i, lock in ipairs(KEYS) do
  local value = redis.pcall('GET', lock)
  if type(value) == 'table' and value.err and not string.find(value.err, 'WRONGTYPE') then
    -- This error doesn't tell who has the lock. The same command again ends the script with an error that names the line.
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
