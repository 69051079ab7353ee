-- Acquires several locks of the same mode, or none. An earlier request may have acquired them, though its answer was lost.
--
-- KEYS[1..n]     the locks
-- KEYS[n+1..2n]  their last fencing tokens, if a token is needed
-- then n         their reservations, if others may share the locks, or if the caller tries again
-- then n         their queues, if others may share the locks
-- then one       the saved result, if the call is idempotent
-- ARGV[1]        the ttl in milliseconds
-- ARGV[2]        1 if a fencing token is needed, else 0
-- ARGV[3]        the highest fencing token that our store has seen
-- ARGV[4]        the kind of share, an empty text for exclusive locks, or `bare` for exclusive locks with bare keys
-- ARGV[5]        how many milliseconds our pause before the next try may last, or 0 for the last try
-- ARGV[6]        1 if the last key is a result, else 0
-- ARGV[7..n+6]   our values: token and owner
--
-- Returns  {2, the saved result or the length of a long one, 0} if there is one,
--          1 or {1, the fencing token or '', 0} if the locks are ours now, else {0, who is in the way or '' if that is nobody, for how many
--          milliseconds yet or -1 for something that is no lock, the place of that lock from 0 on, 0}

local result = ARGV[6] == '1' and redis.call('GET', table.remove(KEYS))
if result then
  return {2, #result > 8192 and #result or result, 0}
end
local n, ttl, fenced, kind, pause = #ARGV - 6, tonumber(ARGV[1]), ARGV[2] == '1', ARGV[4], ARGV[5]
local is_bare = kind == 'bare'
if is_bare then
  kind = ''
end

-- Exclusive locks that nobody has. This comes before all functions, because Redis makes these anew in each run.
if #KEYS == n and kind == '' and redis.pcall('EXISTS', unpack(KEYS)) == 0 then
  for i = 1, n do
    redis.call('SET', KEYS[i], ARGV[i + 6], 'PX', ARGV[1])
  end
  return 1
end

-- include fence
-- include attempts
-- include value
-- include reservation
-- include shares
-- include queue

local offset = fenced and 2 * n or n
local reserves, now = #KEYS > offset, 0

-- Why the lock at this place can't be acquired, if so, and whether that is because callers of other modes share it.
local function refusal(i)
  local lock, reservation, value = KEYS[i], KEYS[offset + i], ARGV[i + 6]
  if kind == '' then
    local holder = ask('GET', lock)
    if holder == false or is_held_by(lock, kind, value, now) or holder and is_earlier(holder, value) then
      return nil
    end
    if holder then
      return {0, brief(holder), redis.call('PTTL', lock), i - 1, 0}, false
    end
    -- A bare key has no shares, so a value of another type is another program's.
    if is_bare then
      return {0, '', redis.call('PTTL', lock), i - 1, 0}, false
    end
  end
  now = milliseconds()
  if kind ~= '' and is_held_by(lock, kind, value, now) then
    return nil
  end
  local who, remaining, of_others = obstacle(lock, reservation, kind, now)
  if who then
    return {0, who, remaining, i - 1, 0}, of_others
  end
  local first = kind ~= '' and first_before(KEYS[offset + n + i], lock, reservation, kind, now)
  if first then
    return {0, first, PATIENCE, i - 1, 0}, false
  end
  return nil
end

for i = 1, n do
  local refused, of_others = refusal(i)
  if refused then
    -- All locks are reserved: newcomers must not take one that is free now while the caller waits for the others.
    if of_others and pause ~= '0' then
      for j = 1, n do
        reserve(KEYS[offset + j], kind, pause)
      end
    end
    return refused
  end
end
local fence, bad = 0, nil
if fenced then
  fence, bad = next_fence_of_all(KEYS, n + 1, 2 * n, ARGV[3])
  if fence == nil then
    return no_fence(bad)
  end
end
local minted = ''
for i = 1, n do
  if reserves then
    use(KEYS[offset + i], kind)
  end
  if kind == '' then
    redis.call('SET', KEYS[i], ARGV[i + 6], 'PX', ttl)
  else
    set_share(KEYS[i], kind, ARGV[i + 6], ttl, now)
  end
  if fenced then
    minted = mint(KEYS[n + i], fence)
  end
end
return {1, minted, 0}
