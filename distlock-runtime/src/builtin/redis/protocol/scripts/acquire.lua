-- Acquires an exclusive lock where a plain SET isn't enough: an earlier request may have set it, though its answer was lost; or a
-- fencing token is needed; or others share the lock.
--
-- KEYS[1]  the lock
-- KEYS[2]  its last fencing token
-- KEYS[3]  its reservation
-- KEYS[4]  its saved result, if the call is idempotent
-- KEYS[5]  the lock of its mark's key, if the call has a mark to create
-- KEYS[6]  that mark
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  1 if a fencing token is needed, else 0
-- ARGV[4]  the highest fencing token that our store has seen
-- ARGV[5]  how many milliseconds our pause before the next try may last, or 0 for the last try
-- ARGV[6]  the text of the mark
-- ARGV[7]  for how many milliseconds to keep it
--
-- Returns  {2, the saved result or the length of a long one, 0} if there is one,
--          1 or {1, the fencing token or '', 0} if the lock is ours now, else {0, who is in the way, for how many milliseconds yet or -1 for
--          something that is no lock, 0, 0}. A grant has 3 in place of 1 if the mark was created

local result = KEYS[4] and redis.call('GET', KEYS[4])
if result then
  return {2, #result > 8192 and #result or result, 0}
end

-- An error must not end the script after it has set the lock.
local function granted()
  local set = KEYS[6] and redis.pcall('PTTL', KEYS[5]) == -2 and redis.pcall('SET', KEYS[6], ARGV[6], 'NX', 'PX', ARGV[7])
  return set and set.ok and 3 or 1
end

-- Nobody has the lock. This comes before the other functions, because Redis makes these anew in each run.
if ARGV[3] == '0' and redis.call('PTTL', KEYS[3]) < 0 and redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
  return granted()
end

local value = redis.pcall('GET', KEYS[1])

-- include fence
-- include attempts
-- include value

if type(value) == 'table' then
  -- A bare key has no shares, so this value is another program's. Only a tagged lock has this name for its reservation.
  if KEYS[3] ~= KEYS[1] .. ':reserved' and string.find(value.err, 'WRONGTYPE') then
    return {0, '', redis.call('PTTL', KEYS[1]), 0, 0}
  end
  -- include reservation
  -- include shares
  local who, remaining, of_others = obstacle(KEYS[1], KEYS[3], '', milliseconds())
  if of_others and ARGV[5] ~= '0' then
    reserve(KEYS[3], '', ARGV[5])
  end
  if who then
    return {0, who, remaining, 0, 0}
  end
  value = false
end
if value and is_earlier(value, ARGV[1]) then
  value = false
end
if value ~= false and state_of(value, ARGV[1]) ~= 'held' then
  return {0, string.sub(value, 1, 400), redis.call('PTTL', KEYS[1]), 0, 0}
end
local fence = ''
if ARGV[3] == '1' then
  fence = next_fence(KEYS[2], ARGV[4])
  if fence == nil then
    return no_fence(KEYS[2])
  end
end
if redis.call('PTTL', KEYS[3]) > 0 then
  -- include reservation
  use(KEYS[3], '')
end
-- A request that arrives late must not shorten the lease that a later request has started.
if value == false or redis.call('PTTL', KEYS[1]) < tonumber(ARGV[2]) then
  redis.call('SET', KEYS[1], value or ARGV[1], 'PX', ARGV[2])
end
if fence ~= '' then
  fence = mint(KEYS[2], fence)
end
return {granted(), fence, 0}
