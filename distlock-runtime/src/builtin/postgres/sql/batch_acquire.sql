-- `distlock_acquire_free` for a batch. Most keys are new, and one `INSERT` for all of them costs
-- less than a function call for each.
--
-- The function handles the other keys in a second pass. That can deadlock with a call for several
-- of these keys, until the `lock_timeout`. Without the `CASE` in the `INSERT`, the planner would
-- expect one new row, and join by a nested loop.
--
-- `<select>` stands for the end of the statement, which returns the `answers`.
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
