-- Calls `distlock_acquire_or_queue` for a waiter that can't receive notifications. Also returns how
-- many waiters are `ahead` of it in the queue.
SELECT <answer>, CASE WHEN fence IS NULL THEN (
    SELECT coalesce(array_position(array_agg(c.token ORDER BY c.place), $2[1]) - 1, count(*))
    FROM public.distlock_callers c WHERE c.key = $1[1] AND c.place > 0 AND c.state = 'waits'
) END AS ahead
FROM public.distlock_acquire_or_queue($1, $2, $3, $4, $5, $6, $7, $8)
