-- Issues a new fencing token for an exclusive lock that is still ours.
--
-- KEYS[1]  the lock
-- KEYS[2]  its last fencing token
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the highest fencing token that our store has seen
--
-- Returns the fencing token, or 0 if we don't hold the lock.

-- include fence
-- include value

if not state_of(redis.call('GET', KEYS[1]), ARGV[1]) then
  return 0
end
local token = next_fence(KEYS[2], ARGV[2])
if token == nil then
  return no_fence(KEYS[2])
end

-- A server that is out of memory rejects `SET` only if it is the script's first write.
redis.call('PEXPIRE', KEYS[2], 3600000)
mint(KEYS[2], token)
return token
