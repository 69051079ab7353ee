-- Releases a single reader or permit. This works like `batch_release_shares.sql`, but its plan has
-- a lower startup cost. It also leaves `has_callers` set, so the next writer misses the fast path
-- and needs a second request.
--
-- A key that has a tally (see `schema.sql`) is left to the function, which updates the tally.
WITH ended AS (
    DELETE FROM public.distlock_callers WHERE NOT $5 AND ctid = (
        SELECT c.ctid FROM public.distlock_callers c
        WHERE c.key = (SELECT l.key FROM public.distlock_locks l WHERE l.key = $1
                AND split_part(l.owner, ' ', 4) <> l.fence::text FOR NO KEY UPDATE)
            AND c.token = $2 AND c.state = 'holds' AND c.expires > clock_timestamp()
        FOR UPDATE SKIP LOCKED)
    RETURNING key
)
SELECT CASE WHEN EXISTS (SELECT FROM ended) THEN public.distlock_notify($1, false) IS NOT NULL
    ELSE <release> END
WHERE (set_config('synchronous_commit', 'off', true)
    || set_config('plan_cache_mode', 'force_generic_plan', true)) IS NOT NULL
