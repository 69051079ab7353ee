-- `distlock_release` for a batch of exclusive locks without results. It locks all rows in key
-- order, and then ends the leases in one update.
--
-- The function handles the locks that are unanswered, revoked, expired or waited for. It also gets
-- a row that has changed since the statement began, which the update can't see.
WITH members AS (<members>), ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity' WHERE ctid = ANY (ARRAY(
        SELECT l.ctid FROM members m, LATERAL (
            SELECT l.ctid, l.token, l.expires, l.has_callers FROM public.distlock_locks l
            WHERE l.key = m.key OFFSET 0 FOR NO KEY UPDATE
        ) l
        -- Without the `CASE`, the planner would filter out an unanswered member before locking its
        -- row.
        WHERE CASE WHEN NOT m.unanswered
            THEN l.token = m.token AND l.expires > clock_timestamp() AND NOT l.has_callers END))
    RETURNING key, token
)
SELECT CASE WHEN NOT unanswered AND (key, token) IN (SELECT * FROM ended) THEN true
    ELSE <release> END, ordinality
FROM members
-- The count forces the update to complete before a function runs. The commit is asynchronous: if a
-- crash undoes a release, the lock ends with its lease.
WHERE (SELECT count(*) FROM ended) >= 0
    AND (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
