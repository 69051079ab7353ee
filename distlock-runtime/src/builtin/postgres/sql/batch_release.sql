-- The batched form of `distlock_release`, for exclusive locks with no result to save. It locks all
-- rows in key order, and then expires the leases with a single `UPDATE`.
--
-- We fall back to the function if a lock was revoked, has expired or has waiters, or if its
-- acquisition received no reply (`unanswered`). The function also handles any row that changed
-- after the statement began, because the `UPDATE` can't see the row's new version.
WITH members AS (<members>), ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity' WHERE ctid = ANY (ARRAY(
        SELECT l.ctid FROM members m, LATERAL (
            SELECT l.ctid, l.token, l.expires, l.has_callers FROM public.distlock_locks l
            WHERE l.key = m.key OFFSET 0 FOR NO KEY UPDATE
        ) l
        -- Without the `CASE`, the planner would filter out an `unanswered` member before locking
        -- its row, and the function would later lock that row out of order.
        WHERE CASE WHEN NOT m.unanswered
            THEN l.token = m.token AND l.expires > clock_timestamp() AND NOT l.has_callers END))
    RETURNING key, token
)
SELECT CASE WHEN NOT unanswered AND (key, token) IN (SELECT * FROM ended) THEN true
    ELSE <release> END, ordinality
FROM members
-- The count forces the `UPDATE` to complete before the function runs.
WHERE (SELECT count(*) FROM ended) >= 0 AND (SELECT <without_flush>)
