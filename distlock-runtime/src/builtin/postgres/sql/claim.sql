-- A fast path for `distlock_acquire_or_queue`, for the first waiter of an exclusive lock that has
-- been released. Its call must not be idempotent. The function handles all other cases.
--
-- We read the queue before we lock the row. However, every grant updates that row, and so does the
-- release of a waiter. The `UPDATE` can't see a version of the row that is newer than the statement,
-- so we can't miss a holder or a tombstone.
WITH claimed AS (
    UPDATE public.distlock_locks l
    SET token = $2[1], owner = $3, expires = clock_timestamp() + $5 * interval '1 ms',
        fence = public.distlock_fence(l.fence)
    WHERE l.ctid = (
        -- `FOR UPDATE` skips the row if a transaction still holds the lock with `distlock_hold`.
        SELECT free.ctid FROM public.distlock_locks free
        WHERE free.key = $1[1] AND free.expires <= clock_timestamp() AND (
            -- We can miss a waiter that has just arrived, so we must not clear `has_callers`. The
            -- last waiter is therefore left to the function.
            SELECT count(*) > 1 AND bool_and(c.state = 'waits' AND c.expires > clock_timestamp())
                AND min(c.place) = min(c.place) FILTER (WHERE c.token = $2[1])
            FROM public.distlock_callers c WHERE c.key = $1[1])
        FOR UPDATE SKIP LOCKED)
    RETURNING l.fence
), dequeued AS (
    DELETE FROM public.distlock_callers
    WHERE key = $1[1] AND token = $2[1] AND EXISTS (TABLE claimed)
)
SELECT <answer> FROM public.distlock_acquire_or_queue($1, $2, $3, $4, $5, $6, $7, $8)
WHERE NOT EXISTS (TABLE claimed)
UNION ALL
SELECT fence, true, NULL, NULL, NULL, NULL, NULL, NULL FROM claimed
