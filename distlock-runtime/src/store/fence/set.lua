-- Sets a value, unless a later holder has already set it.
--
-- KEYS[1]  the key of the value
-- KEYS[2]  the key of the last fencing token
-- ARGV[1]  the value
-- ARGV[2]  the fencing token
--
-- Returns  1 if the value was set, 0 if a later holder was first

local last = redis.call('GET', KEYS[2])
-- Lua's numbers are exact up to 2^53, and no token is above that.
if last and tonumber(last) > tonumber(ARGV[2]) then
  return 0
end
redis.call('SET', KEYS[1], ARGV[1])
redis.call('SET', KEYS[2], ARGV[2])
return 1
