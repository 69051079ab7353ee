-- Releases a lock that is still ours, or a share of it, revoked or not, and gives up our place in its queue. If others wait, the lock goes
-- to those who can have it next. If the call has a result, that is saved first.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its reservation
-- KEYS[4]  where the result is saved, if there is one
-- KEYS[5]  the mark to delete once the result is saved, if there is one
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the name of our store, in 32 characters, if we may have a place in the queue; else nothing, or an empty text
-- ARGV[3]  the kind of share; for an exclusive lock nothing, or an empty text
-- ARGV[4]  the result
-- ARGV[5]  for how many milliseconds to keep it
--
-- Returns  1 if the lock was released, also by an earlier request that has saved the same result, 2 if only a place was given up, 0 if nothing was ours

local lock, queue, reservation = KEYS[1], KEYS[2], KEYS[3]
local value, store, kind = ARGV[1], ARGV[2] or '', ARGV[3] or ''
local result, mark = KEYS[4], KEYS[5]
-- Waiters would have added their sign to this value.
if kind == '' and store == '' and string.sub(value, -1) == '/' and redis.call('GET', lock) == value then
  if result then
    redis.call('SET', result, ARGV[4], 'PX', ARGV[5])
  end
  if mark then
    redis.call('DEL', lock, mark)
    return 1
  end
  return redis.call('DEL', lock)
end
-- The only share of a lock that has no queue ends with its key. Beside a permit, there is a counter.
if kind ~= '' and redis.call('PTTL', queue) == -2 and redis.pcall('ZCARD', lock) == (kind == 'r' and 1 or 2) then
  if kind == 'r' and redis.call('ZREM', lock, 'r:' .. value) == 1 then
    return 1
  elseif kind ~= 'r' and redis.call('ZSCORE', lock, kind .. ':' .. value) then
    return redis.call('DEL', lock)
  end
end

-- include value

if result then
  local is_held = state_of(redis.call('GET', lock), value)
  local is_repeated = not is_held and redis.call('GET', result) == ARGV[4]
  if is_held then
    redis.call('SET', result, ARGV[4], 'PX', ARGV[5])
  end
  if mark and (is_held or is_repeated) then
    redis.call('DEL', mark)
  end
  if is_repeated then
    return 1
  end
end
-- A lock without a queue needs no right for this question that it doesn't need anyway. If something else stands under the queue's
-- name, the lock must be released all the same.
local queued = redis.call('PTTL', queue) ~= -2 and type(redis.pcall('ZCARD', queue)) ~= 'table'
if kind == '' and not queued then
  if state_of(redis.call('GET', lock), value) then
    return redis.call('DEL', lock)
  end
  return 0
end

-- Redis makes these functions anew in each run. So the usual cases come first.
-- include reservation
-- include shares
-- include stored
-- include queue

local now, left = milliseconds(), 0
if queued and store ~= '' then
  left = leave(queue, store .. kind .. ':' .. value)
end
local freed = 0
if kind ~= '' then
  freed = release_share(lock, kind, stored(lock, kind, value), now)
elseif state_of(ask('GET', lock), value) then
  freed = redis.call('DEL', lock)
end
if queued and result and freed == 1 then
  -- All waiting callers can have the result now. It is saved, whether this works or not.
  pcall(each_live, queue, now, function(member)
    notify(lock, member)
  end)
end
if queued and freed + left > 0 then
  -- The lock is released, whether this works or not.
  pcall(hand_over, lock, queue, reservation, now)
end
if freed == 1 then
  return 1
end
return left > 0 and 2 or 0
