-- Attempts. On several independent servers, each attempt to acquire a lock has a value of its own: `<token>/<owner>`, then
-- `<token>.2/<owner>`, and so on. The value of an earlier attempt is not in the way of a later one, which replaces it.

-- Whether a value belongs to an earlier attempt than ours.
local function is_earlier(value, ours)
  local attempt = tonumber(string.match(ours, '^%.(%d+)', 37))
  if not attempt or string.sub(value, 1, 36) ~= string.sub(ours, 1, 36) then
    return false
  end
  return (tonumber(string.match(value, '^%.(%d+)', 37)) or 1) < attempt
end
