-- Deletes a saved result if it is the expected one.
--
-- KEYS[1]  the lock, by which a proxy routes the script. A cluster gets only the result's key
-- KEYS[2]  its saved result
-- ARGV[1]  the last 40 bytes of the expected result
--
-- Returns  1 if it was deleted, else 0

local result = KEYS[#KEYS]
if redis.call('GETRANGE', result, -40, -1) ~= ARGV[1] then
  return 0
end
return redis.call('DEL', result)
