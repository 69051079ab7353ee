-- Runs each command that is needed to renew or release a share, without changing anything. The
-- script fails at the first command that our user isn't allowed to run.
--
-- KEYS[1]  a key that never exists
--
-- Returns 1.

redis.call('TIME')
redis.call('ZCARD', KEYS[1])
redis.call('ZSCORE', KEYS[1], '')
redis.call('ZRANGE', KEYS[1], 0, 0)
redis.call('ZRANGEBYSCORE', KEYS[1], 0, 0)
redis.call('ZREM', KEYS[1], '')
redis.call('ZADD', KEYS[1], 'XX', 0, '')
return 1
