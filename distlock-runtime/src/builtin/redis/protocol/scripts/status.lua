-- Tells who holds a lock, and who waits for it. It writes nothing.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its saved result
-- ARGV[1]  isn't used
-- ARGV[2]  1 if the lock has a bare key, else 0
--
-- Returns  {the holders as in `holders`, the same for the waiters with 0 milliseconds, the PTTL of the result}

-- include value
-- include reservation
-- include shares
-- include holders

local lock, queue, now, waiters = KEYS[1], KEYS[2], milliseconds(), {}
if redis.call('PTTL', queue) ~= -2 then
  for _, place in ipairs(redis.call('ZRANGEBYSCORE', queue, 0, '+inf', 'LIMIT', 0, MAX_LISTED)) do
    local kind, value = string.match(place, '^([^:]*):(.*)$', 34)
    local seen = kind and redis.call('ZSCORE', queue, 's' .. string.sub(place, 2))
    -- A waiter whose process has ended stays in the queue for a while. One that has been handed the lock counts as a holder.
    if seen and now + tonumber(seen) < 3000 and not is_held_by(lock, kind, value, now) then
      waiters[#waiters + 1] = {kind, brief(value), 0}
    end
  end
end
return {holders(lock, now, ARGV[2] == '1'), waiters, redis.call('PTTL', KEYS[3])}
