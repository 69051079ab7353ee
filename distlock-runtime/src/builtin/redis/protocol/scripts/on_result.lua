-- Reads or deletes a saved result. A proxy may route a plain command to a replica, or to a shard
-- that doesn't have the result. This script goes to the primary that owns its first key, just like
-- the scripts that write the result.
--
-- KEYS[1]  the lock
-- KEYS[2]  its saved result
-- ARGV[1]  GET, GETRANGE or DEL, followed by that command's arguments
--
-- Returns the command's reply.

return redis.call(ARGV[1], KEYS[2], unpack(ARGV, 2))
