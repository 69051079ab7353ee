-- Releases an exclusive lock that is still ours and that nobody waits for.
--
-- KEYS[1]  the lock
-- ARGV[1]  our value: token and owner
--
-- Returns  1 if the lock was released, 2 if it is ours and others wait, 0 if it is not ours or revoked

local value = redis.call('GET', KEYS[1])
if value == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return value == ARGV[1] .. '+' and 2 or 0
