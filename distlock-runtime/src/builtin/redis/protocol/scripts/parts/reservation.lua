-- Reservations. A caller that tries again and again for a lock that others share might never find it free: some leave, but more
-- come. So it reserves the lock until its next try, and callers of other families are refused meanwhile. The families are: callers
-- that want the lock exclusively, readers, and holders of permits.
--
-- A reservation is a string `reserved:<the first letter of the kind>:<pause>`. Nobody owns it, and nobody takes it back. It counts
-- until only the pause is left of its time. Nobody can set a new one in that last part, so that callers that were refused get in.

-- For how many milliseconds longer than the pause a reservation counts. The next request needs this time.
local REQUEST = 250

-- The family that the lock is reserved for, for how many milliseconds yet, and the pause. Nothing if it is not reserved.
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
    -- Where that fails, out of memory say, nobody is refused for it.
    redis.pcall('SET', reservation, value, 'PX', 2 * pause + REQUEST)
  end
end

-- Ends a reservation that a caller of this kind has used.
local function use(reservation, kind)
  local family, _, pause = reserved(reservation)
  if family == string.sub(kind, 1, 1) then
    redis.pcall('PEXPIRE', reservation, pause)
  end
end
