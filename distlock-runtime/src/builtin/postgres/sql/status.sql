-- Returns a row for each holder, waiter and result of the keys in $1, with the milliseconds
-- `remaining` until it expires. Never waits for a row lock.
--
-- If $2 isn't null, callers with other tokens are left out. Otherwise, revoking thousands of readers
-- one by one would read all of them each time.
--
-- `is_kept` means that a holder's lease has ended, but a transaction still has its row locked
-- `FOR KEY SHARE`. Only `FOR UPDATE` conflicts with that row lock, so we check whether we can lock
-- the row `FOR NO KEY UPDATE` but not `FOR UPDATE`. We skip the check if `xmax` is 0, which means
-- that no transaction has locked the row.
--
-- Each key is looked up separately, because the planner would scan the whole table for a list of
-- keys.
SELECT key, state, token, owner, mode, since, is_kept, CASE WHEN expires < 'infinity' THEN
    ceil(date_part('epoch', greatest(expires, clock_timestamp()) - clock_timestamp())
        * 1000)::bigint END AS remaining
FROM (SELECT DISTINCT unnest($1)) asked (name), LATERAL (
    SELECT l.key, 'holds' AS state, l.token, l.owner, 0 AS mode, l.fence / 1000 AS since,
        0::bigint AS place, l.expires,
        CASE WHEN l.expires > now() OR l.token = '' OR l.xmax = 0 THEN false
            WHEN NOT EXISTS (SELECT FROM public.distlock_locks k WHERE k.key = l.key
                FOR NO KEY UPDATE SKIP LOCKED) THEN false
            ELSE NOT EXISTS (SELECT FROM public.distlock_locks k WHERE k.key = l.key
                FOR UPDATE SKIP LOCKED) END AS is_kept
    FROM public.distlock_locks l WHERE l.key = asked.name
    UNION ALL
    SELECT c.key, c.state, c.token, c.owner, c.mode, 0, c.place, c.expires,
        CASE WHEN c.expires > now() OR c.state <> 'holds' OR c.xmax = 0 THEN false
            WHEN NOT EXISTS (SELECT FROM public.distlock_callers k
                WHERE k.key = c.key AND k.token = c.token FOR NO KEY UPDATE SKIP LOCKED) THEN false
            ELSE NOT EXISTS (SELECT FROM public.distlock_callers k
                WHERE k.key = c.key AND k.token = c.token FOR UPDATE SKIP LOCKED) END
    FROM public.distlock_callers c WHERE c.key = asked.name AND c.state IN ('holds', 'waits')
        AND ($2 IS NULL OR c.token IN ($2, $2 || '.revoked'))
    UNION ALL
    SELECT r.key, 'result', '', '', 0, 0, 0, r.expires, false FROM public.distlock_results r
    WHERE r.key = asked.name
    OFFSET 0
) found
WHERE expires > now() OR is_kept ORDER BY place
