-- Finds out who blocks a caller. Requires `reservation.lua` and `admission.lua`.

local function name_of(share, others)
  local text = string.match(brief(share), ':(.-)/?$')
  if others > 0 then
    text = text .. ' and ' .. others .. (others == 1 and ' other' or ' others')
  end
  return text
end

-- Returns who prevents a caller from joining the lock's shared holders, and for how many more
-- milliseconds. Returns nil if the caller can join. `first` is the share that expires first.
local function obstacle_of_shares(lock, kind, now, first, expires)
  local vacant, holders, least, counters = room(lock, kind, first)
  if vacant > 0 then
    return nil
  end

  -- A caller that wants a permit can join as soon as one is free.
  local wanted = tonumber(string.sub(kind, 2))
  if least and wanted then
    local who = name_of(first, holders - 1)
    if least < wanted then
      who = who .. (holders == 1 and ', who' or ', of whom one') .. ' asked for permits = ' .. least
    end
    return who, expires - now
  end

  local at = -1 - (counters or 0)
  local last = redis.call('ZRANGE', lock, at, at, 'WITHSCORES')
  return name_of(last[1], (holders or redis.call('ZCARD', lock)) - 1), tonumber(last[2]) - now
end

-- Returns nil if the caller can acquire the lock. Otherwise, returns:
-- - A description of who is blocking the caller.
-- - For how many more milliseconds, or -1 if the key contains something other than a lock.
-- - Whether callers of another family share the lock.
--
-- A reservation blocks only requests for a share. Exclusive requests ignore it, because a plain
-- `SET` ignores it too.
local function obstacle(lock, reservation, kind, now)
  local whole, first, expires = nil, nil, nil
  if kind == '' then
    whole = ask('GET', lock)
  end
  if whole == nil then
    first, expires = first_share(lock, now)
    if first == false then
      whole = ask('GET', lock)
      if not whole then
        return '', -1, false
      end
    end
  end
  if whole then
    return brief(whole), redis.call('PTTL', lock), false
  end
  local family = string.sub(kind, 1, 1)
  if first then
    local who, remaining = obstacle_of_shares(lock, kind, now, first, expires)
    if who then
      -- A waiter retries after this time. Cap it, because a share written by another program may
      -- never expire.
      return who, math.min(remaining, COUNTS), string.sub(first, 1, 1) ~= family
    end
  end
  if kind ~= '' then
    local others, left = reserved(reservation)
    if others and others ~= family then
      return 'another caller, which waits for it', left, false
    end
  end
  return nil
end
