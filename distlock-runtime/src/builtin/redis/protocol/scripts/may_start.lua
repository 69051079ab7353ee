-- Checks that an attempt may start on this server, which may have been promoted since the caller
-- acquired its lock. If the lock didn't survive that failover, another call may have finished the
-- work here and deleted its mark.
--
-- KEYS[1]  the lock of the attempt's key
-- KEYS[2]  its saved result
-- ARGV[1]  our value: token and owner. The token is empty if only the result can be checked
--
-- Returns 1 if the attempt may start, or 0 otherwise.

if string.sub(ARGV[1], 1, 1) == '/' then
  return redis.call('PTTL', KEYS[2]) == -2 and 1 or 0
end

-- include value

return state_of(redis.pcall('GET', KEYS[1]), ARGV[1]) and 1 or 0
