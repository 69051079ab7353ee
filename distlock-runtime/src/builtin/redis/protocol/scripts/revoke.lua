-- Marks the values of a lock's holders as revoked. No version of distlock renews such a value, and all take it for a holder until it
-- expires. The values of other programs stay as they are.
--
-- KEYS[1]  the lock
-- ARGV[1]  isn't used
-- ARGV[2]  1 if the lock has a bare key, else 0
--
-- Returns  {the holders afterwards as in `holders`, no waiters, -2}

-- include value
-- include reservation
-- include shares
-- include holders

local lock, now = KEYS[1], milliseconds()

-- A bare key may have the application's own data, which may begin with a UUID, too.
local AFTER_TOKEN = ARGV[2] == '1' and '[%d.]*%-%-%d+/.*/$' or '[%d.%-]*/'

local function is_revocable(value)
  return string.find(value, '^' .. string.rep('[%x%-]', 36) .. AFTER_TOKEN)
end

local found = holders(lock, now, ARGV[2] == '1')
for _, holder in ipairs(found) do
  local kind, value, remaining = unpack(holder)
  if remaining > 0 and is_revocable(value) then
    holder[2] = revoked(value)
    -- If memory is short, a script may add something only after it has changed something else.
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
