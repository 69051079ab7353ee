-- Extends those of several exclusive locks that are still ours.
--
-- KEYS  the locks
-- ARGV  for each lock our value (token and owner), and the ttl in milliseconds
--
-- Returns  the places of the locks that are not ours, counted from 0. All others were extended

-- The script looks at all locks before it extends the first. So an error that is about one lock leaves all of them unchanged.
local ours = {}
for i, lock in ipairs(KEYS) do
  local value = redis.pcall('GET', lock)
  if type(value) == 'table' and value.err and not string.find(value.err, 'WRONGTYPE') then
    -- This error doesn't tell who has the lock. The same command again ends the script with an error that names the line.
    redis.call('GET', lock)
  end
  -- A value of another type isn't ours. Our value may have the sign that others wait.
  ours[i] = value == ARGV[2 * i - 1] or value == ARGV[2 * i - 1] .. '+'
end
local lost = {}
for i, lock in ipairs(KEYS) do
  if not ours[i] or redis.call('PEXPIRE', lock, ARGV[2 * i]) == 0 then
    lost[#lost + 1] = i - 1
  end
end
return lost
