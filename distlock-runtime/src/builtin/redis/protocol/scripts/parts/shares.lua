-- A *share* is a read lock or a permit. A lock's shares are stored in a sorted set, under the same
-- key that contains a string when the lock is exclusive. A lock therefore can't be both shared and
-- exclusive. The set has two types of member:
--
-- - `<kind>:<value>` is a share. The kind is `r` for a reader, or `p<permits>` for a permit. The
--   score is the share's expiry time in milliseconds.
-- - `#<permits>` is a counter. Its score is `COUNTS` plus the number of holders that specified this
--   number of permits.
--
-- The kind of an exclusive lock is ''. This file requires `value.lua` and `reservation.lua`.

-- The flag that waiters append to an exclusive lock's value. If the flag is absent, the holder can
-- release the lock without checking the queue. A holder shows that it supports the flag by ending
-- its value with a slash.
local WAITED = '+'

local COUNTS = 1e15

local function milliseconds()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

-- Runs a read command and returns its reply, or nil if the key has the wrong type.
local function ask(command, name, ...)
  local answer = redis.pcall(command, name, ...)
  if type(answer) ~= 'table' or not answer.err then
    return answer
  end
  if not string.find(answer.err, 'WRONGTYPE') then
    -- Repeat the command without `pcall`, so that the script fails with an error that includes the
    -- line number.
    if command == 'GET' then
      redis.call('GET', name)
    elseif command == 'GETRANGE' then
      redis.call('GETRANGE', name, ...)
    elseif command == 'ZRANGE' then
      redis.call('ZRANGE', name, ...)
    end
    redis.call('ZSCORE', name, ...)
  end
  return nil
end

-- Returns the name of this kind's counter, and the score that it would have with `more` additional
-- holders. Returns nil for readers, which have no counter.
local function counter(lock, kind, more)
  local permits = string.match(kind, '^p(%d+)$')
  if not permits then
    return nil
  end
  local name = '#' .. permits
  return name, (tonumber(redis.call('ZSCORE', lock, name)) or COUNTS) + more
end

-- Removes shares of one kind. `ZREM` must come before `ZADD`. When the server is out of memory, a
-- script may add data only if it has already made another write.
local function remove(lock, kind, shares)
  local name, left = counter(lock, kind, -#shares)
  if name and left <= COUNTS then
    table.insert(shares, name)
  end
  redis.call('ZREM', lock, unpack(shares))
  if name and left > COUNTS then
    redis.call('ZADD', lock, left, name)
  end
end

-- Sets the expiry of a key that was just written. If we don't have permission and the key is new,
-- deletes the key, because it would otherwise never expire.
local function expire(name, new, ttl)
  local set = redis.pcall('PEXPIRE', name, ttl)
  if type(set) == 'table' then
    if new then
      redis.call('DEL', name)
    end
    redis.call('PEXPIRE', name, ttl)
  end
end

-- Sets a score in an existing sorted set, and sets the key's expiry.
--
-- `PEXPIRE` comes first. When the server is out of memory, a script may add data only if it has
-- already made another write. However, if the clock is set back during the script, `PEXPIRE` can
-- delete the set. `ZADD` then creates a new set, which also needs an expiry.
local function write(name, ttl, score, member)
  redis.call('PEXPIRE', name, ttl)
  if redis.call('ZADD', name, score, member) == 1 then
    redis.call('PEXPIRE', name, ttl)
  end
end

-- Removes shares that have expired.
local function purge(lock, now)
  local kinds = {}
  for _, share in ipairs(redis.call('ZRANGEBYSCORE', lock, '-inf', now, 'LIMIT', 0, 512)) do
    local kind = string.match(share, '^[^:]*')
    kinds[kind] = kinds[kind] or {}
    table.insert(kinds[kind], share)
  end
  for kind, shares in pairs(kinds) do
    remove(lock, kind, shares)
  end
end

-- Removes expired shares, and returns the share that expires next and its expiry time. Returns nil
-- if there are no shares, or false if the key contains something other than a set of shares.
local function first_share(lock, now)
  while true do
    local first = ask('ZRANGE', lock, 0, 0, 'WITHSCORES')
    if first == nil then
      return false
    end
    local share, expires = first[1], tonumber(first[2])
    if share == nil then
      return nil
    end
    if expires >= COUNTS and string.find(share, '^#%d+$') then
      -- Only counters remain, so the lock has no holders.
      redis.call('DEL', lock)
      return nil
    end
    if expires >= COUNTS or not string.find(share, '^[rp]%d*:%x%x%x%x%x%x%x%x%-') then
      return false
    end
    if expires > now then
      return share, expires
    end
    purge(lock, now)
  end
end

-- Truncates a value for display. Values written by other programs may be megabytes long.
local function brief(value)
  return string.sub(value, 1, 400)
end

local function name_of(share, others)
  local text = string.match(brief(share), ':(.-)/?$')
  if others > 0 then
    text = text .. ' and ' .. others .. (others == 1 and ' other' or ' others')
  end
  return text
end

-- Returns who prevents a caller from joining the lock's shared holders, and for how many more
-- milliseconds. Returns nil if the caller can join. `first` is the share that expires first.
local function obstacle_of_shares(lock, kind, now, first, expires)
  if kind == 'r' and string.sub(first, 1, 1) == 'r' then
    return nil
  end
  local least, counters = nil, {}
  if string.sub(first, 1, 1) == 'p' then
    counters, least = redis.call('ZRANGEBYSCORE', lock, COUNTS, '+inf'), math.huge
    for _, counter in ipairs(counters) do
      least = math.min(least, tonumber(string.sub(counter, 2)) or 0)
    end
  end
  local holders, wanted = redis.call('ZCARD', lock) - #counters, tonumber(string.match(kind, '^p(%d+)$'))
  if least and wanted then
    if holders < math.min(least, wanted) then
      return nil
    end
    local who = name_of(first, holders - 1)
    if least < wanted then
      who = who .. (holders == 1 and ', who' or ', of whom one') .. ' asked for permits = ' .. least
    end
    return who, expires - now
  end
  local at = -1 - #counters
  local last = redis.call('ZRANGE', lock, at, at, 'WITHSCORES')
  return name_of(last[1], holders - 1), tonumber(last[2]) - now
end

-- Returns nil if the caller can acquire the lock. Otherwise, returns:
-- - A description of who is blocking the caller.
-- - For how many more milliseconds, or -1 if the key contains something other than a lock.
-- - Whether callers of another family share the lock.
--
-- A reservation blocks only requests for a share. Exclusive requests ignore it, because a plain
-- `SET` ignores it too.
local function obstacle(lock, reservation, kind, now)
  local whole, first, expires = nil, nil, nil
  if kind == '' then
    whole = ask('GET', lock)
  end
  if whole == nil then
    first, expires = first_share(lock, now)
    if first == false then
      whole = ask('GET', lock)
      if not whole then
        return '', -1, false
      end
    end
  end
  if whole then
    return brief(whole), redis.call('PTTL', lock), false
  end
  local family = string.sub(kind, 1, 1)
  if first then
    local who, remaining = obstacle_of_shares(lock, kind, now, first, expires)
    if who then
      -- A waiter retries after this time. Cap it, because a share written by another program may
      -- never expire.
      return who, math.min(remaining, COUNTS), string.sub(first, 1, 1) ~= family
    end
  end
  if kind ~= '' then
    local others, left = reserved(reservation)
    if others and others ~= family then
      return 'another caller, which waits for it', left, false
    end
  end
  return nil
end

-- Returns whether `value` holds the lock or a share of it, and hasn't been revoked.
local function is_held_by(lock, kind, value, now)
  if kind == '' then
    return state_of(ask('GET', lock), value) == 'held'
  end
  local expires = ask('ZSCORE', lock, kind .. ':' .. value)
  return expires and tonumber(expires) > now or false
end

-- Acquires or renews a share. Always sets the key's expiry, so that replicas have a write to
-- acknowledge.
local function set_share(lock, kind, value, ttl, now)
  local share, left = kind .. ':' .. value, redis.call('PTTL', lock)
  if redis.call('ZSCORE', lock, share) then
    write(lock, math.max(left, ttl), now + ttl, share)
    return
  end
  local name, count = counter(lock, kind, 1)
  if name then
    redis.call('ZADD', lock, now + ttl, share, count, name)
  else
    redis.call('ZADD', lock, now + ttl, share)
  end
  expire(lock, left == -2, math.max(left, ttl))
end

-- Acquires the lock, or a share of it.
local function take(lock, kind, value, ttl, now)
  if kind ~= '' then
    set_share(lock, kind, value, ttl, now)
  elseif redis.call('PTTL', lock) < ttl then
    redis.call('SET', lock, value, 'PX', ttl)
  end
end

-- Releases a share, even if it was revoked. The other shares keep their expiry times, and the set
-- expires with the last of them. Returns 1 if the share hadn't expired.
--
-- All reads come before the removal. Redis deletes a set when it becomes empty, and a cluster
-- rejects commands on a missing key while its slot is migrating.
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
  local counters = 0
  if kind ~= 'r' then
    counters = #redis.call('ZRANGEBYSCORE', lock, COUNTS, '+inf')
  end
  local permanent = redis.call('ZRANGE', lock, -2 - counters, -1 - counters, 'WITHSCORES')
  local last = permanent[3] or permanent[1]
  if not permanent[3] then
    redis.call('DEL', lock)
  else
    remove(lock, kind, {share})
    if last == share then
      redis.call('PEXPIRE', lock, tonumber(permanent[2]) - now)
    end
  end
  return expires > now and 1 or 0
end
