-- Replaces a saved result if it is the expected one, and nobody holds its lock.
--
-- KEYS[1]  the lock
-- KEYS[2]  its saved result
-- ARGV[1]  the new result
-- ARGV[2]  the new result's ttl in milliseconds, or 0 to delete the result
-- ARGV[3]  the expected result. Omitted if no result is expected
-- ARGV[4]  1 if ARGV[3] is only the last 40 bytes of the expected result. Otherwise omitted
--
-- Returns:
-- - 1 if the result was replaced.
-- - 0 if the result matches, but the lock is held.
-- - The current result (nil if there is none) if it doesn't match.

local found = redis.call('GET', KEYS[2])
local compared = found and ARGV[4] and string.sub(found, -40) or found
if compared ~= (ARGV[3] or false) then
  return found
end
if redis.call('PTTL', KEYS[1]) ~= -2 then
  return 0
end
if ARGV[2] == '0' then
  redis.call('DEL', KEYS[2])
  return 1
end
if found then
  -- A server that is out of memory rejects `SET` only if it is the script's first write. Start with
  -- `PEXPIRE`, which needs no additional memory.
  redis.call('PEXPIRE', KEYS[2], ARGV[2])
end
redis.call('SET', KEYS[2], ARGV[1], 'PX', ARGV[2])
return 1
