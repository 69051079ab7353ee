-- Records a heartbeat for several waiters, so that they keep their places in their queues. This
-- script never adds a waiter or grants a lock.
--
-- KEYS     for each waiter: its lock, queue, reservation and saved result
-- ARGV[1]  our store's 32-character name
-- ARGV[2]  how many milliseconds a waiter may be silent before it loses its place
-- ARGV[3]  milliseconds to add to the heartbeat's time so that it lasts longer, at most `PATIENCE`
-- ARGV     then for each waiter: its value, its kind of share, and 1 if it is idempotent
--
-- Returns two values for each waiter:
-- - Who is blocking the waiter.
-- - For how many more milliseconds, or -1 if the waiter must run `wait.lua`.

-- include value
-- include reservation
-- include shares
-- include admission
-- include obstacles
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
