-- Raises each lock's last fencing token to a token that another server issued.
--
-- KEYS     the last fencing tokens of the locks
-- ARGV[1]  the token
--
-- Returns:
-- - 1 if future tokens will be greater than this token.
-- - 0 if the token is too far ahead of the server's clock.

-- include fence

local token = tonumber(ARGV[1])
local next, bad = next_fence_of_all(KEYS, 1, #KEYS, 0)
if next == nil then
  return no_fence(bad)
end
if token > microseconds() + AHEAD then
  return 0
end
for _, name in ipairs(KEYS) do
  if tonumber(redis.call('GET', name) or 0) < token then
    -- A server that is out of memory rejects `SET` only if it is the script's first write.
    redis.call('PEXPIRE', name, 3600000)
    mint(name, token)
  end
end
return 1
