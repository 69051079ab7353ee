-- Lists a lock's holders. Requires `shares.lua`.

-- The maximum number of holders, and of waiters, that a script examines. The limit is needed
-- because a running script blocks all other clients.
local MAX_LISTED = 10000

-- Returns {kind of share, value, remaining milliseconds} for each holder. The remaining time is -1
-- if the key contains something other than a lock. A bare key is never read as a set of shares.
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
