-- Renews our share of a lock, without affecting the other shares.
--
-- KEYS[1]  the lock
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the kind of share
--
-- Returns:
-- - 1 if the share was renewed.
-- - 0 if we don't hold the share.
-- - -1 if the share was revoked.

-- include value
-- include shares
-- include admission
-- include stored

local now, value = milliseconds(), stored(KEYS[1], ARGV[3], ARGV[1])
if not is_held_by(KEYS[1], ARGV[3], value, now) then
  return is_held_by(KEYS[1], ARGV[3], revoked(value), now) and -1 or 0
end
set_share(KEYS[1], ARGV[3], value, tonumber(ARGV[2]), now)
return 1
