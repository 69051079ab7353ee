-- A fast path for `distlock_acquire_or_queue`, for a caller that joins a queue of exclusive waiters.
-- Its call must be exclusive too, and not idempotent. The function handles all other cases.
--
-- We read the queue before we lock the row. However, every grant updates that row, and so does the
-- release of a waiter. An unchanged `xmin` therefore proves that we didn't miss a holder or a
-- tombstone.
--
-- We can miss a waiter that has just arrived, and we must not share its place, because a reader and
-- a writer in one place can block each other. Our place is therefore the time in microseconds at
-- which we locked the row. That is higher than any place that others have counted up to, unless the
-- clock has been set back. The function then handles the request.
WITH queue AS (
    SELECT max(c.place) AS last_place, (array_agg(c.owner ORDER BY c.place))[1] AS first_owner,
        min(c.expires) AS expires
    FROM public.distlock_callers c WHERE c.key = $1[1]
    HAVING bool_and(c.state = 'waits' AND c.mode = 0 AND c.expires > clock_timestamp())
        AND max(c.place) < date_part('epoch', clock_timestamp()) * 1e6
), locked AS (
    SELECT l.owner, l.expires FROM public.distlock_locks l
    WHERE l.key = $1[1] AND l.token <> $2[1] AND right(l.token, 8) <> '.revoked'
        AND l.xmin = (SELECT seen.xmin FROM public.distlock_locks seen WHERE seen.key = $1[1])
    FOR NO KEY UPDATE
), joined AS (
    INSERT INTO public.distlock_callers
        SELECT $1[1], $2[1], $3, 0, 'waits', public.distlock_fence(last_place),
            clock_timestamp() + $8 * interval '1 ms'
        FROM queue, locked
        -- A crash may lose the place. The caller then gets a new one when it asks again.
        ON CONFLICT DO NOTHING RETURNING set_config('synchronous_commit', 'off', true)
)
SELECT <answer> FROM public.distlock_acquire_or_queue($1, $2, $3, $4, $5, $6, $7, $8)
WHERE NOT EXISTS (TABLE joined)
UNION ALL
SELECT NULL, NULL, 1,
    CASE WHEN l.expires > now() THEN l.owner ELSE first_owner || ', which waits for it' END,
    ceil(date_part('epoch', CASE WHEN l.expires > now() THEN l.expires ELSE queue.expires END - now())
        * 1000)::bigint,
    false, NULL, NULL
FROM joined, queue, locked l
