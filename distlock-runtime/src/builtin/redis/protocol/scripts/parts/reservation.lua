-- A caller that keeps retrying a shared lock might never find it free, because new holders arrive
-- as others leave. To avoid starving, the caller reserves the lock until its next attempt.
-- Meanwhile, requests for a share are rejected unless they are from the same *family*. The three
-- families are exclusive callers, readers and permit holders.
--
-- A reservation is the string `reserved:<first letter of the kind>:<pause>`. It has no owner and is
-- never withdrawn. It applies until `<pause>` milliseconds before its key expires. No new
-- reservation can be made in that final period, which gives the rejected callers a turn.

-- How many milliseconds a reservation lasts beyond the pause, so that the next request has time to
-- arrive.
local REQUEST = 250

-- Returns the family that reserved the lock, the remaining milliseconds and the pause, or nil if
-- the lock isn't reserved.
local function reserved(reservation)
  local value = redis.pcall('GET', reservation)
  local family, pause = string.match(type(value) == 'string' and value or '', '^reserved:([rp]?):(%d+)$')
  local left = family and redis.call('PTTL', reservation) - pause or 0
  if left > 0 then
    return family, left, pause
  end
  return nil
end

-- Reserves the lock for callers of a kind, unless it is reserved or was reserved a moment ago.
local function reserve(reservation, kind, pause)
  if redis.call('PTTL', reservation) == -2 then
    local value = 'reserved:' .. string.sub(kind, 1, 1) .. ':' .. pause
    -- Ignore errors, such as running out of memory. The lock then simply isn't reserved.
    redis.pcall('SET', reservation, value, 'PX', 2 * pause + REQUEST)
  end
end

-- Consumes the reservation, if it was made for this kind's family.
local function use(reservation, kind)
  local family, _, pause = reserved(reservation)
  if family == string.sub(kind, 1, 1) then
    redis.pcall('PEXPIRE', reservation, pause)
  end
end
