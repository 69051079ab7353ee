-- Returns a share's value as it is stored, including the timestamp. A program that uses the store
-- directly knows only the token and the owner, so we have to search for its share. Requires
-- `shares.lua`.
local function stored(lock, kind, value)
  if without_time(value) ~= value or ask('ZSCORE', lock, kind .. ':' .. value) then
    return value
  end
  local token, owner = string.match(value, '^([^/]*)(.*)$')
  local begin = kind .. ':' .. token .. '--'
  for _, share in ipairs(ask('ZRANGE', lock, 0, -1) or {}) do
    if string.sub(share, 1, #begin) == begin then
      return token .. '--' .. string.match(share, '^%d*', #begin + 1) .. owner
    end
  end
  return value
end
