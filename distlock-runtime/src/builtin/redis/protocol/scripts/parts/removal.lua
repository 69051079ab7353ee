-- Releases shares. Requires `shares.lua`.

-- Removes shares of one kind in order, and stops at the first one that isn't in the set. The other
-- shares keep their expiry times, and the set expires with the last of them.
--
-- `progress.removed` counts the removed shares, so that the caller knows them even after an error.
local function remove_shares(lock, kind, shares, now, progress)
  local name, score = counter(lock, kind)
  local counters = name and #redis.call('ZRANGEBYSCORE', lock, '1e15', '+inf') or 0

  -- Pass the ranks as strings, because Redis is slow to convert numbers.
  local at = string.format('%d', -1 - counters)
  local last_two = redis.call('ZRANGE', lock, string.format('%d', -2 - counters), at)
  local last = last_two[#last_two]

  -- No command may follow the removal of the only share. Redis deletes a set when it becomes empty,
  -- and a cluster rejects commands on a missing key while its slot is migrating.
  if #last_two == 1 and last == shares[1] then
    progress.removed = redis.call('DEL', lock)
    return
  end

  local is_last_removed = false
  for i = 1, #shares do
    if redis.call('ZREM', lock, shares[i]) == 0 then
      break
    end
    progress.removed = i
    is_last_removed = is_last_removed or shares[i] == last
  end

  local new_last = is_last_removed and redis.call('ZRANGE', lock, at, at, 'WITHSCORES')
  if new_last and not new_last[1] then
    redis.call('DEL', lock)
    return
  end
  if name and progress.removed > 0 then
    set_counter(lock, name, score - progress.removed)
  end
  if new_last then
    redis.call('PEXPIRE', lock, new_last[2] - now)
  end
end

-- Releases a share, even if it was revoked. Returns 1 if the share hadn't expired.
local function release_share(lock, kind, value, now)
  local share = kind .. ':' .. value
  local expires = tonumber(ask('ZSCORE', lock, share))
  if not expires then
    share = revoked(share)
    expires = tonumber(ask('ZSCORE', lock, share))
  end
  if not expires then
    return 0
  end
  remove_shares(lock, kind, {share}, now, {removed = 0})
  return expires > now and 1 or 0
end
