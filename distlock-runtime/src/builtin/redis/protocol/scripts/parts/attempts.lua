-- With Redlock, each attempt to acquire a lock uses its own value: `<token>/<owner>`, then
-- `<token>.2/<owner>`, and so on. A later attempt replaces an earlier attempt's value instead of
-- being blocked by it.

-- Whether a value belongs to an earlier attempt than ours.
local function is_earlier(value, ours)
  local attempt = tonumber(string.match(ours, '^%.(%d+)', 37))
  if not attempt or string.sub(value, 1, 36) ~= string.sub(ours, 1, 36) then
    return false
  end
  return (tonumber(string.match(value, '^%.(%d+)', 37)) or 1) < attempt
end
