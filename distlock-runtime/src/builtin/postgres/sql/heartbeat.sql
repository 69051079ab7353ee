-- Extends the queue entries of several waiters. Never adds an entry, and skips locked rows.
--
-- - $1, $2: the waiters' keys and tokens
-- - $3: the tokens of the idempotent waiters
-- - $4: how long to keep the entries, in milliseconds
--
-- Returns each waiter's `token`, the `holder` that blocks it, and the milliseconds `remaining`. If
-- a waiter is missing from the reply, or its `holder` is null, the waiter has to poll the lock with
-- its own request.
WITH kept AS (
    UPDATE public.distlock_callers c SET expires = now() + $4 * interval '1 ms'
    WHERE c.ctid = ANY (ARRAY(
        SELECT waiter.ctid FROM unnest($1, $2) AS asked (key, token), LATERAL (
            SELECT w.ctid FROM public.distlock_callers w
            WHERE w.key = asked.key AND w.token = asked.token AND w.state = 'waits'
                FOR UPDATE SKIP LOCKED) waiter))
        -- The commit is asynchronous, because we can afford to lose a heartbeat in a crash.
        -- `distlock_refusal` relies on its caller to set `plan_cache_mode`.
        AND (SELECT set_config('synchronous_commit', 'off', true)
            || set_config('plan_cache_mode', 'force_generic_plan', true)) IS NOT NULL
    RETURNING c.key, c.token, c.mode
)
SELECT k.token, coalesce(exclusive.owner, other.holder) AS holder,
    ceil(date_part('epoch', greatest(exclusive.expires, other.until, now()) - now()) * 1000)::bigint
        AS remaining
-- The sort forces the `UPDATE` to complete before `distlock_refusal` deletes expired entries.
-- `OFFSET 0` stops the planner from flattening the subqueries, so that each lookup uses its index.
FROM (SELECT * FROM kept ORDER BY mode) k
    LEFT JOIN LATERAL (SELECT l.expires, l.owner
            || CASE right(l.token, 8) WHEN '.revoked' THEN ', whose lock was revoked' ELSE '' END
            AS owner
        FROM public.distlock_locks l
        WHERE l.key = k.key AND l.token <> k.token AND l.expires > now() OFFSET 0) exclusive ON true
    LEFT JOIN LATERAL (SELECT * FROM public.distlock_refusal(k.key, k.token, k.mode)
        WHERE exclusive.owner IS NULL OFFSET 0) other ON true
WHERE NOT EXISTS (SELECT FROM public.distlock_results r
    WHERE r.key = k.key AND r.expires > now() AND k.token = ANY ($3) OFFSET 0)
