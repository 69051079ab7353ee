-- Fencing tokens: each is above every earlier token of its lock. The server's clock makes up for a last token that the server has
-- forgotten, because it expired, was deleted, or was lost in a restart or a failover.

-- How far apart the tokens of a lock are. Callers of one process that pass the lock on to each other use the numbers between.
local STEP = 16

-- How many microseconds a token may be ahead of the server's clock: a day. A token that is further ahead was written by another
-- program, or while the clock was wrong. All later tokens would have to be above it.
local AHEAD = 86400000000

local function microseconds()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000000 + tonumber(time[2])
end

-- The next token, above the lock's last token and above `seen`. Nothing if the key of the last token holds something else. If `seen` is
-- too far ahead, it doesn't count.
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

-- Hands out a token. The server remembers it until its clock is an hour past it. From then on, the clock alone makes higher tokens.
local function mint(name, token)
  local ahead = math.max(0, math.ceil((token - microseconds()) / 1000))
  redis.call('SET', name, string.format('%.0f', token), 'PX', ahead + 3600000)
  return string.format('%.0f', token)
end

-- The next token of several locks, whose last tokens stand under names[from] to names[to]. If one of these holds something else: nothing,
-- and its name.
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
