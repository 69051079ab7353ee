-- A lock's value is `<token>[--<time>][.revoked]/<owner>`, and may end with `+` to show that there
-- are waiters. The time is only for display.

local function without_time(value)
  return (string.gsub(value, '^([^/]-)%-%-%d+', '%1'))
end

local function revoked(value)
  return (string.gsub(value, '/', '.revoked/', 1))
end

-- Compares an exclusive lock's value with ours. Returns 'held', 'revoked', or nil if the lock isn't
-- ours.
local function state_of(found, ours)
  if found == ours or found == ours .. '+' then
    return 'held'
  end
  if type(found) ~= 'string' or string.sub(found, 1, 8) ~= string.sub(ours, 1, 8) then
    return nil
  end
  found, ours = without_time(found), without_time(ours)
  if found == ours or found == ours .. '+' then
    return 'held'
  end
  ours = revoked(ours)
  return (found == ours or found == ours .. '+') and 'revoked' or nil
end
