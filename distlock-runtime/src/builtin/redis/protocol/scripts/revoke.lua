-- Marks the value of a lock's holder as revoked. Every version of distlock refuses to renew a
-- revoked value, but treats it as a holder until it expires. Values written by other programs are
-- left unchanged.
--
-- KEYS[1]  the lock
-- ARGV[1]  unused
-- ARGV[2]  1 if the lock has a bare key, else 0
-- ARGV[3]  the token of the holder to revoke and return
--
-- Returns {holders, {}, -2}, which has the same shape as the reply of `status.lua`. The holders are
-- listed as they are after the revocation, in the format of `holders()`.

-- include value
-- include shares
-- include holders

local lock, now = KEYS[1], milliseconds()

-- A bare key may contain application data that also begins with a UUID, so it needs a stricter
-- pattern.
local AFTER_TOKEN = ARGV[2] == '1' and '[%d.]*%-%-%d+/.*/$' or '[%d.%-]*/'

local function is_revocable(value)
  return string.find(value, '^' .. string.rep('[%x%-]', 36) .. AFTER_TOKEN)
end

local found = {}
for _, holder in ipairs(holders(lock, now, ARGV[2] == '1')) do
  if string.sub(holder[2], 1, 36) == ARGV[3] then
    found[#found + 1] = holder
  end
end
for _, holder in ipairs(found) do
  local kind, value, remaining = unpack(holder)
  if remaining > 0 and is_revocable(value) then
    holder[2] = revoked(value)
    -- Start with `PEXPIRE`. When the server is out of memory, a script may add data only if it has
    -- already made another write.
    redis.call('PEXPIRE', lock, math.max(remaining, redis.call('PTTL', lock)))
    if kind == '' then
      redis.call('SET', lock, revoked(redis.call('GET', lock)), 'PX', remaining)
    else
      redis.call('ZADD', lock, now + remaining, kind .. ':' .. holder[2])
      redis.call('ZREM', lock, kind .. ':' .. value)
    end
  end
end
return {found, {}, -2}
