-- Who holds a lock. This needs the functions of `shares`.

-- The most holders, and the most waiters, that a script looks at. The server serves nobody else meanwhile.
local MAX_LISTED = 10000

-- For each holder its kind of share, its value, and the milliseconds that are left. These are -1 for something that is no lock. A bare
-- key has no shares.
local function holders(lock, now, is_bare)
  local remaining = redis.call('PTTL', lock)
  local whole = remaining ~= -2 and ask('GETRANGE', lock, 0, 399)
  if whole ~= nil then
    return whole and {{'', whole, remaining}} or {}
  end
  if is_bare then
    return {{'', '', remaining}}
  end
  local shares, found = ask('ZRANGE', lock, 0, MAX_LISTED, 'WITHSCORES') or {'', 0}, {}
  for i = 1, #shares, 2 do
    local kind, value = string.match(shares[i], '^([rp]%d*):(.*)$')
    local expires = tonumber(shares[i + 1])
    if (not kind or expires >= COUNTS) and not string.find(shares[i], '^#%d+$') then
      return {{'', '', -1}}
    elseif kind and expires > now then
      found[#found + 1] = {kind, brief(value), expires - now}
    end
  end
  return found
end
