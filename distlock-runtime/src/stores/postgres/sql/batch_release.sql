-- `distlock_release` for a batch of exclusive locks without results. It locks all rows in their order, and then ends the leases together.
-- `<release>` is for those that are in doubt, revoked, expired or waited for. The update can't see a row that has changed since the
-- statement began, so that one is left to `<release>`, too.
WITH members AS (<members>), ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity' WHERE ctid = ANY (ARRAY(
        SELECT l.ctid FROM members m, LATERAL (
            SELECT l.ctid, l.token, l.expires, l.has_callers FROM public.distlock_locks l
            WHERE l.key = m.key OFFSET 0 FOR NO KEY UPDATE
        ) l
        -- Without the `CASE`, the planner would leave out a member in doubt before it locks its row.
        WHERE CASE WHEN NOT m.in_doubt
            THEN l.token = m.token AND l.expires > clock_timestamp() AND NOT l.has_callers END))
    RETURNING key, token
)
SELECT CASE WHEN NOT in_doubt AND (key, token) IN (SELECT * FROM ended) THEN true
    ELSE <release> END, ordinality
FROM members
-- The count completes the update before a function runs. A crash may undo a release, and the lock then ends with its lease.
WHERE (SELECT count(*) FROM ended) >= 0
    AND (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
