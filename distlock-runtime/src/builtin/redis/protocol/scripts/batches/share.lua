-- `share.lua`. Many callers may share one lock, so this reads a lock once and adds them together.
--
-- KEYS        for each member: its lock, queue and reservation
-- ARGV[1..3]  the ttl in milliseconds, the kind of share, and the pause
-- ARGV[4]     the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

-- include groups

local call, keys, arguments, answers = redis.call, KEYS, ARGV, {}
local ttl, kind, pause = arguments[1], arguments[2], arguments[3]
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)

-- Fast path for a member that has a free lock to itself. It comes before the includes, because
-- Redis recreates their functions on every run.
local are_free = #leaders == #keys / 3 and call('EXISTS', unpack(keys)) == 0
local busy, expires, new_counter = {}, nil, nil
for i = 1, #leaders do
  local member = leaders[i]
  local lock = keys[3 * member - 2]
  if are_free or not following[member] and call('EXISTS', unpack(keys, 3 * member - 2, 3 * member)) == 0 then
    expires = expires or string.format('%.0f', now + ttl)
    new_counter = new_counter or kind == 'r' and {} or {'1000000000000001', '#' .. string.sub(kind, 2)}
    call('ZADD', lock, expires, kind .. ':' .. arguments[3 + member], unpack(new_counter))
    -- If we don't have permission to run `PEXPIRE`, delete the lock, or it would never expire.
    answers[member] = redis.pcall('PEXPIRE', lock, ttl) == 1 and 1
    if not answers[member] then
      call('DEL', lock)
    end
  else
    busy[#busy + 1] = member
  end
end
if #busy == 0 then
  return answers
end

local function whole(KEYS, ARGV)
-- include script
end

-- include shares
-- include admission

-- Grants shares to as many of a group's members as there is room for, unless somebody is waiting
-- for the lock. Returns their number.
local function admit(leader, lock, queue, reservation)
  if call('EXISTS', queue, reservation) > 0 then
    return 0
  end
  local first = first_share(lock, now)
  local vacant = first == false and 0 or room(lock, kind, first)

  local shares, member = {}, leader
  while member and #shares < vacant do
    -- Renewing the first share would put another one first, which we haven't examined.
    local share = kind .. ':' .. arguments[3 + member]
    if share == first then
      break
    end
    shares[#shares + 1] = share
    member = following[member]
  end
  if #shares > 0 then
    add_shares(lock, kind, shares, tonumber(ttl), now)
  end
  return #shares
end

-- Returns a member's reply. After a refusal, the group's next member is refused for the same
-- reason, unless it already holds a share.
local function decide(member, previous_answer)
  local lock, value = keys[3 * member - 2], arguments[3 + member]
  if type(previous_answer) == 'table' and not is_held_by(lock, kind, value, now) then
    return previous_answer
  end
  return whole({unpack(keys, 3 * member - 2, 3 * member)}, {value, ttl, kind, pause})
end

for _, leader in ipairs(busy) do
  local ok, admitted = pcall(admit, leader, unpack(keys, 3 * leader - 2, 3 * leader))
  local member, answer = leader, nil
  for _ = 1, ok and admitted or 0 do
    answers[member] = 1
    member = following[member]
  end
  while member do
    local is_decided, reply = pcall(decide, member, answer)
    answer = is_decided and reply
    answers[member] = answer
    member = following[member]
  end
end
return answers
