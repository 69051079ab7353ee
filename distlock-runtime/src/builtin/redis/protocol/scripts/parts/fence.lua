-- Each fencing token is greater than all earlier tokens of its lock. Tokens are based on the
-- server's clock, so they keep increasing even if the last token expired, was deleted, or was lost
-- in a restart or failover.

-- The minimum gap between a lock's tokens. The numbers in between are used for hand-overs within a
-- process.
local STEP = 16

-- How far a token may be ahead of the server's clock, in microseconds (one day). A token beyond
-- this limit was written by another program, or while the clock was wrong. Accepting it would force
-- all later tokens to be even higher.
local AHEAD = 86400000000

local function microseconds()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000000 + tonumber(time[2])
end

-- Returns the next token, which is greater than both the lock's last token and `seen`. Ignores
-- `seen` if it is too far ahead of the clock. Returns nil if the key `name` contains anything other
-- than a valid token.
local function next_fence(name, seen)
  local now, last, least = microseconds(), tonumber(redis.call('GET', name) or 0), tonumber(seen)
  if last == nil or last ~= math.floor(last) or last < 0 or last > now + AHEAD then
    return nil
  end
  if least > now + AHEAD then
    least = 0
  end
  return math.max(last + STEP, least + STEP, now)
end

-- Issues a token, and stores it until the server's clock is one hour past it. After that, the clock
-- alone produces higher tokens.
local function mint(name, token)
  local ahead = math.max(0, math.ceil((token - microseconds()) / 1000))
  redis.call('SET', name, string.format('%.0f', token), 'PX', ahead + 3600000)
  return string.format('%.0f', token)
end

-- Returns the next token for several locks, whose last tokens are stored in `names[from]` to
-- `names[to]`. If one of those keys contains an invalid token, returns nil and the key's name.
local function next_fence_of_all(names, from, to, seen)
  local highest = 0
  for i = from, to do
    local next = next_fence(names[i], seen)
    if next == nil then
      return nil, names[i]
    end
    highest = math.max(highest, next)
  end
  return highest
end

local function no_fence(name)
  return redis.error_reply('NOFENCE ' .. name)
end
