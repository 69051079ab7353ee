-- Acquires a share of a lock, which is a read lock or a permit. The caller may already hold the
-- share, if the reply to an earlier request was lost.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its reservation
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the kind of share
-- ARGV[4]  the longest pause before our next attempt in milliseconds, or 0 on the last attempt
--
-- Returns:
-- - 1 if the share was acquired.
-- - {0, blocker, remaining, 0, 0} otherwise. `blocker` describes who is blocking us, and
--   `remaining` is for how many more milliseconds, or -1 if the key contains something other than a
--   lock.

local lock, queue, reservation = KEYS[1], KEYS[2], KEYS[3]
local value, ttl, kind, pause = ARGV[1], tonumber(ARGV[2]), ARGV[3], ARGV[4]

-- Fast path for a lock with no holders or waiters. It comes before the includes, because Redis
-- recreates their functions on every run.
if redis.call('EXISTS', lock, queue, reservation) == 0 then
  -- Pass the scores as strings, because Redis is slow to convert numbers.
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
  -- We don't have permission to run `PEXPIRE`. Delete the lock, or it would never expire.
  redis.call('DEL', lock)
end

-- include value
-- include reservation
-- include shares
-- include admission
-- include obstacles

local now = milliseconds()
local who, remaining, of_others = obstacle(lock, reservation, kind, now)
if not who and redis.call('PTTL', queue) ~= -2 then
  -- include queue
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
