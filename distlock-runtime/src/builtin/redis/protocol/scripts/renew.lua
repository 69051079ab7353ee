-- Renews an exclusive lock that we still hold, and saves the call's result if there is one.
--
-- KEYS[1]  the lock
-- KEYS[2]  where the result is saved, if there is one
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the result
-- ARGV[4]  the result's ttl in milliseconds
-- ARGV[5]  1 to allow a late save, which requires a free lock that has no result, else 0
-- ARGV[6]  the digest of the result to overwrite. Omitted at first
--
-- Returns:
-- - 1 if the lock was renewed.
-- - 2 if the lock wasn't renewed, but the result is saved.
-- - The digest of the saved result, which is at least 3, if the lock was renewed but has another
--   result. Nested calls share a token, so that result may be newer than a delayed request's. A
--   caller that is still waiting for the reply repeats the request with this digest.
-- - 0 if we don't hold the lock.
-- - -1 if the lock was revoked.
--
-- If a revoked holder saves a result, the script returns 1 but doesn't extend the lease.

-- include value

local held, saved = redis.call('GET', KEYS[1]), KEYS[2] and redis.call('GET', KEYS[2])
local state = state_of(held, ARGV[1])
if state == 'revoked' and not KEYS[2] then
  return -1
end
if state then
  local extended = redis.call('PEXPIRE', KEYS[1], state == 'held' and ARGV[2] or math.max(1, redis.call('PTTL', KEYS[1])))
  if saved and saved ~= ARGV[3] then
    local digest = 3 + tonumber('0x' .. string.sub(redis.sha1hex(saved), 1, 12))
    if digest ~= tonumber(ARGV[6] or 0) then
      return digest
    end
  end
  if KEYS[2] then
    redis.call('SET', KEYS[2], ARGV[3], 'PX', ARGV[4])
  end
  return extended
end
if KEYS[2] then
  if not held and not saved and ARGV[5] == '1' then
    redis.call('SET', KEYS[2], ARGV[3], 'PX', ARGV[4])
    return 2
  end
  return saved == ARGV[3] and 2 or 0
end
return 0
