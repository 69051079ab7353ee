-- Acquires a share of a lock: that of a reader, or one of its permits. An earlier request may have acquired it, though its answer was
-- lost.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its reservation
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the kind of share
-- ARGV[4]  how many milliseconds our pause before the next try may last, or 0 for the last try
--
-- Returns  1 if the share is ours now, else {0, who is in the way, for how many milliseconds yet or -1 for something that is
--          no lock, 0, 0}

local lock, queue, reservation = KEYS[1], KEYS[2], KEYS[3]
local value, ttl, kind, pause = ARGV[1], tonumber(ARGV[2]), ARGV[3], ARGV[4]

-- Nobody has the lock, and nobody waits for it. This comes before all functions, because Redis makes these anew in each run.
if redis.call('EXISTS', lock, queue, reservation) == 0 then
  -- Redis is slow to convert numbers, so these are texts.
  local time = redis.call('TIME')
  local expires = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000) + ttl)
  if kind == 'r' then
    redis.call('ZADD', lock, expires, 'r:' .. value)
  else
    redis.call('ZADD', lock, expires, kind .. ':' .. value, '1000000000000001', '#' .. string.sub(kind, 2))
  end
  if type(redis.pcall('PEXPIRE', lock, ARGV[2])) == 'number' then
    return 1
  end
  -- We have no right to that. The lock must not stay for ever.
  redis.call('DEL', lock)
end

-- include value
-- include reservation
-- include shares
-- include queue

local now = milliseconds()
local who, remaining, of_others = obstacle(lock, reservation, kind, now)
if not who then
  who, remaining = first_before(queue, lock, reservation, kind, now), PATIENCE
end
if who and not is_held_by(lock, kind, value, now) then
  if of_others and pause ~= '0' then
    reserve(reservation, kind, pause)
  end
  return {0, who, remaining, 0, 0}
end
set_share(lock, kind, value, ttl, now)
use(reservation, kind)
return 1
