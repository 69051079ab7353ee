-- `distlock_release` for a batch of readers and permits. It locks all rows in key order, and then
-- deletes the shares together. The function handles the shares that are unanswered, revoked,
-- expired, renewed just now, or kept by a transaction.
--
-- This can't see a waiter that has arrived since the statement began. So `has_callers` stays set,
-- and `distlock_notify` finds the waiters to wake. The next writer then needs a second request.
WITH members AS (<members>), locked AS (
    SELECT m.* FROM members m,
        LATERAL (SELECT l.key FROM public.distlock_locks l WHERE l.key = m.key FOR NO KEY UPDATE) l,
        -- A renewal locks only these rows. Skipping one here and waiting for it later would
        -- deadlock.
        LATERAL (SELECT FROM public.distlock_callers c WHERE c.key = l.key AND c.token = m.token
            FOR NO KEY UPDATE) c
    OFFSET 0
), ended AS (
    DELETE FROM public.distlock_callers WHERE ctid = ANY (ARRAY(
        SELECT share.ctid FROM locked l, LATERAL (
            SELECT c.ctid FROM public.distlock_callers c
            WHERE c.key = l.key AND c.token = l.token AND c.state = 'holds'
                AND c.expires > clock_timestamp() AND NOT l.unanswered
            FOR UPDATE SKIP LOCKED
        ) share))
    RETURNING key, token
)
SELECT CASE WHEN NOT unanswered AND (key, token) IN (SELECT * FROM ended)
    THEN public.distlock_notify(key, false) IS NOT NULL
    ELSE <release> END, ordinality
FROM members
-- The count forces the deletion to complete before a function runs. The commit is asynchronous: if
-- a crash undoes a release, the share ends with its lease. `distlock_notify` relies on its caller
-- to set the plan mode. Its `void` result is never null.
WHERE (SELECT count(*) FROM ended) >= 0
    AND (SELECT set_config('synchronous_commit', 'off', true)
        || set_config('plan_cache_mode', 'force_generic_plan', true)) IS NOT NULL
