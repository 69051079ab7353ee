-- `release.lua` for shares. Members that share a lock are removed together, unless it has waiters.
-- A release can't be repeated, so no error may end the batch.
--
-- KEYS        for each member: its lock, queue and reservation
-- ARGV[1..2]  the name of our store or '', and the kind of share
-- ARGV[3]     the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

-- include groups

local call, keys, arguments, answers = redis.pcall, KEYS, ARGV, {}
local store, kind = arguments[1], arguments[2]

-- Usually none of the locks has a queue, which a single `EXISTS` can confirm.
local queues = {}
for i = 1, #leaders do
  queues[i] = keys[3 * leaders[i] - 1]
end
local has_no_queues = call('EXISTS', unpack(queues)) == 0

-- Fast path for a member that holds its lock's only share, so that the whole key can be removed. A
-- set with one permit has two members, because it also contains a counter. This comes before the
-- includes, because Redis recreates their functions on every run.
local size, past_end = kind == 'r' and 1 or 2, kind == 'r' and '1' or '2'
local freed, busy = {}, {}
for i = 1, #leaders do
  local member = leaders[i]
  local lock = keys[3 * member - 2]
  local found = has_no_queues and not following[member] and call('ZRANGE', lock, '0', past_end)
  if found and #found == size and found[1] == kind .. ':' .. arguments[2 + member] then
    freed[#freed + 1] = lock
    answers[member] = 1
  else
    busy[#busy + 1] = member
  end
end
if #freed > 0 and type(call('DEL', unpack(freed))) ~= 'number' then
  -- Nothing was released, so leave every member to the general case.
  busy = leaders
end
if #busy == 0 then
  return answers
end

local function whole(KEYS, ARGV)
-- include script
end

-- include shares
-- include removal

-- Removes a group's shares, unless the lock may have to be handed to a waiter, or a member may have
-- to be told that its share has expired.
local function dismiss(lock, queue, shares, progress)
  if not has_no_queues and redis.call('PTTL', queue) ~= -2 then
    return
  end
  local now = milliseconds()
  if #redis.call('ZRANGEBYSCORE', lock, '-inf', now, 'LIMIT', '0', '1') == 0 then
    remove_shares(lock, kind, shares, now, progress)
  end
end

for _, leader in ipairs(busy) do
  local shares, member = {}, leader
  while member do
    shares[#shares + 1] = kind .. ':' .. arguments[2 + member]
    member = following[member]
  end
  local progress = {removed = 0}
  pcall(dismiss, keys[3 * leader - 2], keys[3 * leader - 1], shares, progress)

  member = leader
  for i = 1, #shares do
    if i <= progress.removed then
      answers[member] = 1
    else
      local own_keys = {unpack(keys, 3 * member - 2, 3 * member)}
      local ok, answer = pcall(whole, own_keys, {arguments[2 + member], store, kind})
      answers[member] = ok and answer
    end
    member = following[member]
  end
end
return answers
