-- Extends an exclusive lock that is still ours, and saves the result of its call, if there is one.
--
-- KEYS[1]  the lock
-- KEYS[2]  where the result is saved, if there is one
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the result
-- ARGV[4]  for how many milliseconds to keep it
-- ARGV[5]  1 to save the result also if nobody has the lock, and it has none; else 0
--
-- Returns  1 if the lock was extended, 2 if it was not, but the result is saved, 0 if the lock is not ours

local held = redis.call('GET', KEYS[1])
-- Our value may have the sign that others wait.
if held == ARGV[1] or held == ARGV[1] .. '+' then
  local extended = redis.call('PEXPIRE', KEYS[1], ARGV[2])
  if KEYS[2] then
    redis.call('SET', KEYS[2], ARGV[3], 'PX', ARGV[4])
  end
  return extended
end
if KEYS[2] then
  local saved = redis.call('GET', KEYS[2])
  if not held and not saved and ARGV[5] == '1' then
    redis.call('SET', KEYS[2], ARGV[3], 'PX', ARGV[4])
    return 2
  end
  return saved == ARGV[3] and 2 or 0
end
return 0
