-- The batched form of `distlock_acquire_free`. Most keys are new, and inserting them all with one
-- `INSERT` is cheaper than calling the function for each key.
--
-- A second pass calls the function for the remaining keys. Because there are two passes, rows
-- aren't always locked in key order, so the batch can deadlock with a call that acquires several of
-- the same keys. Such a deadlock lasts until `lock_timeout` expires.
--
-- The `CASE` in the `INSERT` is there for the planner, which would otherwise expect only one new
-- row and choose a nested loop join.
--
-- `<select>` is replaced with the end of the statement, which returns the rows of `answers`.
WITH members AS (
    SELECT *, CASE WHEN idempotent THEN public.distlock_result(key) END AS result FROM (<members>) m
), created AS (
    INSERT INTO public.distlock_locks (key, token, owner, expires, fence)
        SELECT key, token, owner, clock_timestamp() + ttl * interval '1 ms',
            public.distlock_fence(0) FROM members
        WHERE CASE WHEN result IS NULL THEN true END
        ON CONFLICT DO NOTHING RETURNING key, token, fence
), tried AS (
    SELECT * FROM members LEFT JOIN created USING (key, token)
), answers AS (
    SELECT fence, result, ordinality FROM tried WHERE fence IS NOT NULL OR result IS NOT NULL
    UNION ALL
    SELECT answer.*, m.ordinality
    FROM (SELECT * FROM tried WHERE fence IS NULL AND result IS NULL ORDER BY key, ordinality) m,
        LATERAL public.distlock_acquire_free(m.key, m.token, m.owner, m.ttl, m.idempotent) answer
)
<select>
