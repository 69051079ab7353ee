-- Writes the expiry of a saved result again, unchanged. So a WAIT after this has a write to wait for.
--
-- KEYS[1]  the lock
-- KEYS[2]  its saved result
-- ARGV     isn't used
--
-- Returns  1 if there is a result, else 0

local remaining = redis.call('PTTL', KEYS[2])
if remaining > 0 then
  redis.call('PEXPIRE', KEYS[2], remaining)
end
return remaining == -2 and 0 or 1
