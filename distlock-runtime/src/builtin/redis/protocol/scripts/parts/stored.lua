-- The value of a share with its time. A program that uses the store directly knows only token and owner, so its share has to be searched
-- for. This needs the functions of `shares`.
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
