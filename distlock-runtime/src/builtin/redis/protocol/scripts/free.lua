-- Releases a lock that is still ours, or a share of it, without a look at its queue. There is none if a lock is kept on several
-- independent servers. In a cluster, the queue may be on another node for a moment.
--
-- KEYS[1]  the lock
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the kind of share, or nothing for an exclusive lock
--
-- Returns  1 if the lock was released, 0 if it was not ours

-- include value

if ARGV[2] then
  -- include shares
  -- include stored
  return release_share(KEYS[1], ARGV[2], stored(KEYS[1], ARGV[2], ARGV[1]), milliseconds())
end
if state_of(redis.call('GET', KEYS[1]), ARGV[1]) then
  return redis.call('DEL', KEYS[1])
end
return 0
