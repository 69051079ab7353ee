-- Finds out whether a lock has room for more shares, and adds them. Requires `shares.lua`.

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
    local name, score = counter(lock, kind)
    redis.call('ZREM', lock, unpack(shares))
    if name then
      set_counter(lock, name, score - #shares)
    end
  end
end

-- Removes expired shares, and returns the share that expires next and its expiry time. Returns nil
-- if there are no shares, or false if the key contains something other than a set of shares.
local function first_share(lock, now)
  while true do
    local first = ask('ZRANGE', lock, '0', '0', 'WITHSCORES')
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

-- Returns how many more callers of a kind can join the lock's holders. `first` is the share that
-- expires first, or nil if there is none.
--
-- If the holders have permits, also returns their number, the lowest limit that any of them
-- specified, and the number of counters.
local function room(lock, kind, first)
  local wanted = kind ~= 'r' and tonumber(string.sub(kind, 2))
  if not first then
    return wanted or math.huge
  end
  if string.sub(first, 1, 1) == 'r' then
    return kind == 'r' and math.huge or 0
  end

  local counters, least = redis.call('ZRANGEBYSCORE', lock, '1e15', '+inf'), math.huge
  for _, name in ipairs(counters) do
    least = math.min(least, tonumber(string.sub(name, 2)) or 0)
  end
  local holders = redis.call('ZCARD', lock) - #counters
  return wanted and math.max(math.min(least, wanted) - holders, 0) or 0, holders, least, #counters
end

-- Adds shares of one kind, and makes the set last at least as long as they do. The list may repeat
-- a share, or contain one that is already in the set.
local function add_shares(lock, kind, shares, ttl, now)
  local left, name, score = redis.call('PTTL', lock), counter(lock, kind)

  -- Convert the expiry time only once, because Redis is slow to convert numbers.
  local expires = string.format('%.0f', now + ttl)
  local members = {expires, shares[1]}
  for i = 2, #shares do
    members[2 * i - 1], members[2 * i] = expires, shares[i]
  end
  local added = redis.call('ZADD', lock, unpack(members))

  if name then
    set_counter(lock, name, score + added)
  end
  expire(lock, left == -2, math.max(left, ttl))
end

-- Acquires or renews a share. Always sets the key's expiry, so that replicas have a write to
-- acknowledge.
local function set_share(lock, kind, value, ttl, now)
  local share = kind .. ':' .. value
  if redis.call('ZSCORE', lock, share) then
    write(lock, math.max(redis.call('PTTL', lock), ttl), now + ttl, share)
  else
    add_shares(lock, kind, {share}, ttl, now)
  end
end
