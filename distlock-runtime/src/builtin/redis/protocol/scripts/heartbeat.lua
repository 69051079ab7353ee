-- Keeps the places of several waiters in their queues. It never adds a place, and never grants a lock.
--
-- KEYS     for each waiter its lock, queue, reservation and saved result
-- ARGV[1]  the name of our store, in 32 characters
-- ARGV[2]  after how many milliseconds of silence a caller loses its place
-- ARGV[3]  by how many milliseconds to date the heartbeat ahead, so that it lasts longer: at most PATIENCE
-- ARGV     then for each waiter its value, its kind of share, and 1 if it is idempotent
--
-- Returns  for each waiter who is in its way, and for how many milliseconds yet. With -1, the waiter has to run wait.lua

-- include value
-- include reservation
-- include shares
-- include queue

local now = milliseconds()
local score = string.format('-%.0f', now + ARGV[3])

local function keep(lock, queue, reservation, value, kind)
  local member = ARGV[1] .. kind .. ':' .. value
  if not redis.call('ZSCORE', queue, 'q' .. member) or is_held_by(lock, kind, value, now) then
    return nil
  end
  write(queue, ARGV[2], score, 's' .. member)
  local who, remaining = obstacle(lock, reservation, kind, now)
  if who then
    mark_contended(lock)
    return who, remaining
  end
  local head = first_waiting(queue, lock, now)
  if head and head ~= member then
    local _, waiting = kind_and_value(head)
    return brief(waiting), CLAIM
  end
  return nil
end

local answers = {}
for i = 1, #KEYS / 4 do
  local who, remaining
  if ARGV[3 * i + 3] == '0' or redis.call('PTTL', KEYS[4 * i]) == -2 then
    who, remaining = keep(KEYS[4 * i - 3], KEYS[4 * i - 2], KEYS[4 * i - 1], ARGV[3 * i + 1], ARGV[3 * i + 2])
  end
  answers[2 * i - 1], answers[2 * i] = who or '', remaining or -1
end
return answers
