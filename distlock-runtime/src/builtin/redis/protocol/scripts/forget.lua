-- Deletes a saved result if it is the expected one.
--
-- KEYS[1]  the lock, which a proxy uses to route the script. Omitted in a cluster, where the result
--          is the only key
-- KEYS[2]  its saved result
-- ARGV[1]  the last 40 bytes of the expected result
--
-- Returns 1 if the result was deleted, or 0 otherwise.

local result = KEYS[#KEYS]
if redis.call('GETRANGE', result, -40, -1) ~= ARGV[1] then
  return 0
end
return redis.call('DEL', result)
