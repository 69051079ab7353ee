-- A lock's queue is a sorted set with two members for each waiter:
--
-- - `q<store><kind>:<value>`, whose score is the waiter's arrival time.
-- - `s<store><kind>:<value>`, whose score is the time of its last heartbeat, negated.
--
-- `<store>` is the store's 32-character name. A waiter that is silent for a while keeps its place,
-- but other waiters can overtake it. This file requires `obstacles.lua`.

-- The flag that waiters append to an exclusive lock's value. If the flag is absent, the holder can
-- release the lock without checking the queue. A holder shows that it supports the flag by ending
-- its value with a slash.
local WAITED = '+'

-- `PATIENCE` is how long a waiter may be silent before it can be overtaken. `CLAIM` is how long a
-- waiter has to claim a lock that was handed to it. Both are in milliseconds.
local PATIENCE, CLAIM = 1000, 1000

-- The maximum number of shares to hand over at a time. When those waiters claim their shares, they
-- hand the lock to the next waiters.
local MOST = 64

-- The maximum number of silent waiters that a script examines. The limit is needed because a
-- running script blocks all other clients.
local MAX_SILENT = 4096

local function kind_and_value(member)
  return string.match(member, '^([^:]*):(.*)$', 33)
end

-- Calls `enough` for each waiter with a recent heartbeat, in queue order, until it returns true.
local function each_live(queue, now, enough)
  local silent, score, same = {}, '0', 0
  while #silent < MAX_SILENT do
    -- Resume at the last score, skipping the members with that score that we already visited. An
    -- offset from the start of the queue would make each page slower than the last.
    local places = redis.call('ZRANGEBYSCORE', queue, score, '+inf', 'WITHSCORES', 'LIMIT', same, 16)
    for i = 1, #places, 2 do
      local member = string.sub(places[i], 2)
      local kind, value = kind_and_value(member)
      local seen = kind and redis.call('ZSCORE', queue, 's' .. member)
      -- Without `math.abs`, a clock that was set back would keep dead callers alive.
      if not seen or math.abs(now + tonumber(seen)) > PATIENCE then
        table.insert(silent, places[i])
      elseif enough(member, kind, value) then
        return
      end
      if places[i + 1] ~= score then
        score, same = places[i + 1], 0
      end
      same = same + 1
    end
    if #places < 32 then
      return
    end
  end
  -- Remove these silent waiters, so that the next script can search further down the queue. Any
  -- that are still alive will rejoin the queue.
  redis.call('ZREM', queue, unpack(silent))
end

-- Returns the first live waiter, or nil. Skips waiters that were already handed a share.
local function first_waiting(queue, lock, now)
  local first = nil
  each_live(queue, now, function(member, kind, value)
    if kind == '' or not is_held_by(lock, kind, value, now) then
      first = member
    end
    return first ~= nil
  end)
  return first
end

-- Describes the waiter that is ahead of a new request for a share. Returns nil if nobody is
-- waiting, or if the lock is reserved for the request's family (see `reservation.lua`).
local function first_before(queue, lock, reservation, kind, now)
  if reserved(reservation) == string.sub(kind, 1, 1) then
    return nil
  end
  local head = first_waiting(queue, lock, now)
  if head then
    local _, waiting = kind_and_value(head)
    return brief(waiting) .. ', which waits for it'
  end
  return nil
end

local function leave(queue, member)
  return redis.call('ZREM', queue, 'q' .. member, 's' .. member)
end

-- Appends `WAITED` to an exclusive lock's value, provided that its holder checks for this flag.
local function mark_contended(lock)
  local held = ask('GET', lock)
  if held and string.find(held, '^%x%x%x%x%x%x%x%x%-[%x%-]+/.*/$') then
    redis.pcall('SET', lock, held .. WAITED, 'KEEPTTL')
  end
end

-- Notifies a waiter's store. If the notification fails, the waiter finds out when it next polls.
local function notify(lock, member)
  local store, token = string.sub(member, 1, 32), string.match(member, ':([^/]*)', 33)
  redis.pcall('PUBLISH', string.match(lock, '^[^{]*') .. 'waiter:' .. store, token)
end

-- Acquires the lock, or a share of it.
local function take(lock, kind, value, ttl, now)
  if kind ~= '' then
    set_share(lock, kind, value, ttl, now)
  elseif redis.call('PTTL', lock) < ttl then
    redis.call('SET', lock, value, 'PX', ttl)
  end
end

-- Hands the lock to the first waiters that can acquire it, and notifies their stores. Each waiter
-- has `CLAIM` milliseconds to claim the lock. A waiter isn't notified if setting the lock fails,
-- for example because the server is out of memory.
local function hand_over(lock, queue, reservation, now)
  local given = 0
  each_live(queue, now, function(member, kind, value)
    if is_held_by(lock, kind, value, now) then
      return kind == ''
    end
    if obstacle(lock, reservation, kind, now) then
      return true
    end
    take(lock, kind, value, CLAIM, now)
    notify(lock, member)
    given = given + 1
    return kind == '' or given == MOST
  end)
end
