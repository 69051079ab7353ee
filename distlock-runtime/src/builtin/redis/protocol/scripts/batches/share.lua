-- `share.lua`. Many callers may share one lock, so this runs the whole script for those whose lock is in use.
--
-- KEYS        for each member: its lock, queue and reservation
-- ARGV[1..3]  the ttl in milliseconds, the kind of share, and the pause
-- ARGV[4]     the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local function whole(KEYS, ARGV)
-- include script
end

local call, keys, ttl, kind, taken, answers = redis.call, KEYS, ARGV[1], ARGV[2], {}, {}
local are_free, time = call('EXISTS', unpack(keys)) == 0, call('TIME')
local expires = string.format('%.0f', time[1] * 1000 + math.floor(time[2] / 1000) + ttl)
local counter = kind == 'r' and {} or {'1000000000000001', '#' .. string.sub(kind, 2)}
for i = 1, #keys / 3 do
  local lock, value = keys[3 * i - 2], ARGV[3 + i]
  if are_free and not taken[lock] then
    taken[lock] = true
    call('ZADD', lock, expires, kind .. ':' .. value, unpack(counter))
    -- If we don't have permission to run `PEXPIRE`, delete the lock, or it would never expire.
    answers[i] = redis.pcall('PEXPIRE', lock, ttl) == 1 and 1
    if not answers[i] then
      call('DEL', lock)
    end
  else
    local ok, answer = pcall(whole, {unpack(keys, 3 * i - 2, 3 * i)}, {value, ttl, kind, ARGV[3]})
    answers[i] = ok and answer
  end
end
return answers
