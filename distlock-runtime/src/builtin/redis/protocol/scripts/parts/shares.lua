-- Shares of a lock: each of its readers has one, or each holder of one of its permits. They are a sorted set under the same name that
-- has a string while the lock is held exclusively. So a lock is either shared or exclusive, never both. The members of the set are
-- `<kind>:<value>`. The kind is `r` for a reader and `p<permits>` for a permit. The score is the millisecond in which the share
-- expires. Permits also have counters: `#<permits>`, whose score is COUNTS plus the number of holders that asked for so many permits.
--
-- The kind of an exclusive lock is an empty text. These functions need those of `value` and `reservation`.

-- The sign that others wait. It is added to the value of an exclusive lock, so that its holder need not look for a queue when it releases
-- the lock. A value that ends with a slash says that its holder knows the sign.
local WAITED = '+'

local COUNTS = 1e15

local function milliseconds()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

-- The answer to a command that reads, or nothing if the name has a value of another type.
local function ask(command, name, ...)
  local answer = redis.pcall(command, name, ...)
  if type(answer) ~= 'table' or not answer.err then
    return answer
  end
  if not string.find(answer.err, 'WRONGTYPE') then
    -- The same command again ends the script with an error that names the line.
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

-- The counter of a kind of share, and its score after `more` holders were added. Nothing for readers.
local function counter(lock, kind, more)
  local permits = string.match(kind, '^p(%d+)$')
  if not permits then
    return nil
  end
  local name = '#' .. permits
  return name, (tonumber(redis.call('ZSCORE', lock, name)) or COUNTS) + more
end

-- Removes shares of one kind. This comes before anything is added: if memory is short, a script may not begin with that.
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

-- Sets the expiry of a name that was just written. If we have no right to that, a new name is deleted, or it would stay for ever.
local function expire(name, new, ttl)
  local set = redis.pcall('PEXPIRE', name, ttl)
  if type(set) == 'table' then
    if new then
      redis.call('DEL', name)
    end
    redis.call('PEXPIRE', name, ttl)
  end
end

-- Sets a score in a sorted set that exists, and the set's expiry. The expiry comes first: if memory is short, a script may add something
-- only after it has changed something else. If the clock is set back during a script, that deletes the set, and the new one needs it again.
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

-- The share that expires first, and when. Shares that have expired are removed. Nothing if there is no share, and false if the name has
-- something that is no set of shares.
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
      -- Only counters are left, and nothing to count.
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

-- The beginning of a value, for people. Values of other programs may be megabytes long.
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

-- Who keeps a caller from joining those that share the lock, and for how many milliseconds yet. Nothing if nobody does. `first` is the
-- share that expires first.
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

-- Who keeps a caller from the lock, as a text for people; for how many milliseconds yet; and whether callers of another family share the
-- lock. Nothing if nobody does. With -1 milliseconds, the name holds something that is no lock. A reservation counts only for callers
-- that share the lock, because a plain SET doesn't look at it either.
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
      -- A waiting caller asks again after this time. A share that another program has set may never expire.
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

-- Whether the lock, or a share of it, is held by a value, and isn't revoked.
local function is_held_by(lock, kind, value, now)
  if kind == '' then
    return state_of(ask('GET', lock), value) == 'held'
  end
  local expires = ask('ZSCORE', lock, kind .. ':' .. value)
  return expires and tonumber(expires) > now or false
end

-- Acquires a share, or starts its expiry again. The expiry of the lock is always set, because replicas can only confirm something that
-- was written.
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

-- Releases a share, revoked or not. The other shares last as long as before, and the set as long as the last of them. Returns 1 if the share
-- had not expired. All commands that read come first: an empty set is gone, and a cluster that moves the slot then has no answer about it.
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
