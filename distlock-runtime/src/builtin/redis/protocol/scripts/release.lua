-- Releases a lock or share that we still hold, even if it was revoked, and removes us from the
-- queue. The lock is then handed to the next waiters that can acquire it. If the call has a result,
-- the script saves the result first.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its reservation
-- KEYS[4]  where the result is saved, if there is one
-- KEYS[5]  the mark to delete once the result is saved, if there is one
-- ARGV[1]  our value: token and owner
-- ARGV[2]  our store's 32-character name if we may be in the queue. Otherwise, '' or omitted
-- ARGV[3]  the kind of share. For an exclusive lock, '' or omitted
-- ARGV[4]  the result
-- ARGV[5]  the result's ttl in milliseconds
--
-- Returns:
-- - 1 if the lock was released, either now or by an earlier request that saved the same result.
-- - 2 if we only left the queue.
-- - 0 if we were neither a holder nor a waiter.

local lock, queue, reservation = KEYS[1], KEYS[2], KEYS[3]
local value, store, kind = ARGV[1], ARGV[2] or '', ARGV[3] or ''
local result, mark = KEYS[4], KEYS[5]
-- A waiter would have appended `+` to the value, so an exact match means that nobody is waiting.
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
-- If there is no queue and we hold the only share, the whole key can be removed. A set with one
-- permit has two members, because it also contains a counter.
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
-- Check `PTTL` first, so that releasing a lock without a queue needs no additional ACL permission.
-- `ZCARD` uses `pcall` because the lock must be released even if the queue's key has the wrong
-- type.
local queued = redis.call('PTTL', queue) ~= -2 and type(redis.pcall('ZCARD', queue)) ~= 'table'
if kind == '' and not queued then
  if state_of(redis.call('GET', lock), value) then
    return redis.call('DEL', lock)
  end
  return 0
end

-- Redis recreates these functions on every run, so they are included after the common cases.
-- include reservation
-- include shares
-- include admission
-- include removal
-- include obstacles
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
  -- Notify all waiters, since they can now use the result. Ignore errors, because the result is
  -- already saved.
  pcall(each_live, queue, now, function(member)
    notify(lock, member)
  end)
end
if queued and freed + left > 0 then
  -- Ignore errors, because the release has already succeeded.
  pcall(hand_over, lock, queue, reservation, now)
end
if freed == 1 then
  return 1
end
return left > 0 and 2 or 0
