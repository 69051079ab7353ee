-- The queue of the callers that wait for a lock: a sorted set with two members for each caller. Their names end with
-- `<store><kind>:<value>`, where the store's name has 32 characters. The member that begins with a `q` has the time of arrival for its
-- score. The member that begins with an `s` has the time of the last sign of life, with a minus. A caller that has been silent for a
-- while keeps its place, but others pass it.

-- For how many milliseconds a waiting caller may be silent, and for how many a lock that was handed over stays reserved for it.
local PATIENCE, CLAIM = 1000, 1000

-- How many readers, or holders of permits, get a lock at once. The others get it when these claim it.
local MOST = 64

-- How many places of silent callers one script looks at. The server serves nobody else meanwhile.
local MAX_SILENT = 4096

local function kind_and_value(member)
  return string.match(member, '^([^:]*):(.*)$', 33)
end

-- Calls a function for each caller that gave a sign of life lately, from the first one on, until the function returns true.
local function each_live(queue, now, enough)
  local silent, score, same = {}, '0', 0
  while #silent < MAX_SILENT do
    -- From the last score on, behind the members that have that score too. An offset from the beginning would take longer each time.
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
  -- These places are removed, so that the next script gets further. A caller that is alive after all takes a new place.
  redis.call('ZREM', queue, unpack(silent))
end

-- The first caller that the lock was not handed over to, or nothing.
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

-- The waiting caller that comes before a newcomer that shares the lock, as a text for people. Nothing if nobody waits, or if the lock
-- is reserved for the newcomer's family.
local function first_before(queue, lock, reservation, kind, now)
  if redis.call('PTTL', queue) == -2 or reserved(reservation) == string.sub(kind, 1, 1) then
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

-- Adds the sign that others wait to the value of an exclusive lock, if its holder looks for the sign.
local function mark_contended(lock)
  local held = ask('GET', lock)
  if held and string.find(held, '^%x%x%x%x%x%x%x%x%-[%x%-]+/.*/$') then
    redis.pcall('SET', lock, held .. WAITED, 'KEEPTTL')
  end
end

-- Notifies the store of a waiting caller. If that fails, the caller finds out when it asks again.
local function notify(lock, member)
  local store, token = string.sub(member, 1, 32), string.match(member, ':([^/]*)', 33)
  redis.pcall('PUBLISH', string.match(lock, '^[^{]*') .. 'waiter:' .. store, token)
end

-- Hands the lock over to the first callers in the queue that can have it, and notifies their stores. They have CLAIM milliseconds to
-- claim it. If setting the lock fails, for example because memory is short, nobody is notified.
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
