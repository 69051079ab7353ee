-- Reads or deletes a saved result. A proxy may send a plain command to a replica, or to another shard than the scripts that write the
-- result. It sends this script where it sends those: to the primary of the first key.
--
-- KEYS[1]  the lock
-- KEYS[2]  its saved result
-- ARGV[1]  GET, GETRANGE or DEL, followed by that command's arguments
--
-- Returns  what the command returns

return redis.call(ARGV[1], KEYS[2], unpack(ARGV, 2))
