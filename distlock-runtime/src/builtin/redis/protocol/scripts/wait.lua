-- Acquires a lock, or a share of it, if it is our turn. Otherwise it takes a place in the queue, or keeps ours by a sign of life. The
-- script may be repeated.
--
-- KEYS[1]  the lock
-- KEYS[2]  its last fencing token
-- KEYS[3]  its queue
-- KEYS[4]  its reservation
-- KEYS[5]  its saved result, if the call is idempotent
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  1 if a fencing token is needed, else 0
-- ARGV[4]  the highest fencing token that our store has seen
-- ARGV[5]  the name of our store, in 32 characters
-- ARGV[6]  after how many milliseconds of silence a caller loses its place
-- ARGV[7]  the kind of share, or an empty text for an exclusive lock
--
-- Returns  {2, the saved result or the length of a long one, 0} if there is one,
--          {1, the fencing token or '', how many others wait} if the lock is ours now, else {0, who is in the way, for how many
--          milliseconds yet or -1 for something that is no lock, 0, 1 if we are the first in the queue}

-- include fence
-- include value
-- include reservation
-- include shares
-- include queue

local lock, fences, queue, reservation = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local value, ttl, fenced, kind, forget = ARGV[1], tonumber(ARGV[2]), ARGV[3] == '1', ARGV[7], tonumber(ARGV[6])
local member = ARGV[5] .. kind .. ':' .. value
local now = milliseconds()
local result = KEYS[5] and redis.call('GET', KEYS[5])
if result then
  -- We need neither our place any more, nor the lock, if it was handed over to us.
  local freed = is_held_by(lock, kind, value, now) and redis.call('DEL', lock) or 0
  if leave(queue, member) + freed > 0 then
    pcall(hand_over, lock, queue, reservation, now)
  end
  return {2, #result > 8192 and #result or result, 0}
end
local who, remaining = obstacle(lock, reservation, kind, now)
if who and remaining == -1 then
  return {0, who, -1, 0, 0}
end
local fence = ''
if fenced then
  fence = next_fence(fences, ARGV[4])
  if fence == nil then
    return no_fence(fences)
  end
end

local ours, head = is_held_by(lock, kind, value, now), nil
if not ours then
  if redis.call('ZSCORE', queue, 'q' .. member) == false then
    -- A caller that comes later has a later place, whatever the clock does.
    local last = redis.call('ZRANGE', queue, -1, -1, 'WITHSCORES')
    redis.call('ZADD', queue, math.max(now, (tonumber(last[2]) or 0) + 1), 'q' .. member)
    expire(queue, last[1] == nil, forget)
  end
  write(queue, forget, -now, 's' .. member)
  for _, silent in ipairs(redis.call('ZRANGEBYSCORE', queue, forget - now, -1, 'LIMIT', 0, 64)) do
    leave(queue, string.sub(silent, 2))
  end
  head = first_waiting(queue, lock, now)
  if not who and head ~= member then
    pcall(hand_over, lock, queue, reservation, now)
    ours = is_held_by(lock, kind, value, now)
    who, remaining = obstacle(lock, reservation, kind, now)
  end
end

if ours or (not who and head == member) then
  -- These commands come before the lock is set. If we had no right to them afterwards, the lock would be left behind. The count
  -- comes before the place is given up: an empty queue is gone, and a cluster that moves the slot then has no answer about it.
  local standing = redis.call('ZCARD', queue)
  local others = standing - leave(queue, member)
  if kind == '' then
    -- The value gets the time of the grant in place of that of our arrival.
    local granted = string.gsub(value, '^([^/]-%-%-)%d+', '%1' .. string.format('%.0f', now))
    redis.call('SET', lock, granted, 'PX', math.max(ttl, redis.call('PTTL', lock)))
  else
    set_share(lock, kind, value, ttl, now)
  end
  if fenced then
    fence = mint(fences, fence)
  end
  if kind ~= '' and others > 0 then
    pcall(hand_over, lock, queue, reservation, now)
  end
  return {1, fence, others}
end
mark_contended(lock)
if not who then
  local _, waiting = kind_and_value(head or '')
  who, remaining = brief(waiting or ''), CLAIM
end
return {0, who, remaining, 0, head == member and 1 or 0}
