-- Rewrites the expiry of a saved result without changing it, so that a subsequent `WAIT` has a
-- write to wait for.
--
-- KEYS[1]  the lock
-- KEYS[2]  its saved result
-- ARGV     unused
--
-- Returns 1 if there is a result, or 0 otherwise.

local remaining = redis.call('PTTL', KEYS[2])
if remaining > 0 then
  redis.call('PEXPIRE', KEYS[2], remaining)
end
return remaining == -2 and 0 or 1
