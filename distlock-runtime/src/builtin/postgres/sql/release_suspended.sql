-- Releases a suspended lock, whether it is revoked or not, and waits for the flush. It has the same
-- parameters as the other releases, but ignores $5.
--
-- `distlock_release` skips the flush only on its fast path, which a last argument of `true` rules out.
-- That argument also leaves a tombstone, which is harmless, because the token is never used again.
SELECT public.distlock_release($1, $2, $3, $4, true)
    OR public.distlock_release($1, $2 || '.revoked', $3, $4, true)
