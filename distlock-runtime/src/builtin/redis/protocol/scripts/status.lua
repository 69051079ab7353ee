-- Lists a lock's holders and waiters, without writing anything.
--
-- KEYS[1]  the lock
-- KEYS[2]  its queue
-- KEYS[3]  its saved result
-- ARGV[1]  unused
-- ARGV[2]  1 if the lock has a bare key, else 0
--
-- Returns three values:
-- - The holders, in the format of `holders()`.
-- - The waiters, in the same format, each with 0 milliseconds remaining.
-- - The `PTTL` of the result.

-- include value
-- include shares
-- include holders

local lock, queue, now, waiters = KEYS[1], KEYS[2], milliseconds(), {}
if redis.call('PTTL', queue) ~= -2 then
  for _, place in ipairs(redis.call('ZRANGEBYSCORE', queue, 0, '+inf', 'LIMIT', 0, MAX_LISTED)) do
    local kind, value = string.match(place, '^([^:]*):(.*)$', 34)
    local seen = kind and redis.call('ZSCORE', queue, 's' .. string.sub(place, 2))
    -- Skip silent waiters, because a waiter stays in the queue for a while after its process exits.
    -- Also skip waiters that were handed the lock, because they are listed as holders.
    if seen and now + tonumber(seen) < 3000 and not is_held_by(lock, kind, value, now) then
      waiters[#waiters + 1] = {kind, brief(value), 0}
    end
  end
end
return {holders(lock, now, ARGV[2] == '1'), waiters, redis.call('PTTL', KEYS[3])}
