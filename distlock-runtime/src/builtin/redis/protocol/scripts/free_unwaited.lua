-- Releases an exclusive lock if we still hold it and it has no waiters.
--
-- KEYS[1]  the lock
-- ARGV[1]  our value: token and owner
--
-- Returns:
-- - 1 if the lock was released.
-- - 2 if we hold the lock, but it has waiters.
-- - 0 if we don't hold the lock, or it was revoked.

local value = redis.call('GET', KEYS[1])
if value == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return value == ARGV[1] .. '+' and 2 or 0
