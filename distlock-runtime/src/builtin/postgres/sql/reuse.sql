-- Grants the locks of the keys in $1 to the tokens in $2, with owner $4, mode $5 and a lease of $6
-- milliseconds, ignoring the queue. Each lock must have been released by its token in $3, and a
-- transaction must still hold it. Returns no row otherwise.
--
-- `distlock_hold` locks the holder's row `FOR KEY SHARE`. Once we have locked that row `FOR NO KEY
-- UPDATE`, nothing else can prevent us from locking it `FOR UPDATE`. Changing the row's token leaves
-- the transaction's row lock in place.
--
-- For an exclusive lock, `keepers` are the transactions that hold these row locks, each with one of
-- its keys. We read them last, when we know that we share each row with one of them, because only
-- then is `xmax` certain to be a multixact. The locking clause gives us the row's newest version. A
-- member has only the lower half of an ID, so we restore the rest from our own ID, which is less
-- than 2^31 away.
WITH asked AS (SELECT * FROM unnest($1, $3) a (key, earlier)),
keepers AS MATERIALIZED (
    SELECT txid_current() + (m.xid::text::bigint - txid_current())::bit(32)::integer AS id,
        min(held.key) AS key
    FROM (SELECT l.key, l.xmax AS lockers FROM public.distlock_locks l
            WHERE $5 = 0 AND l.key = ANY ($1) FOR NO KEY UPDATE) held,
        pg_get_multixact_members(held.lockers) m
    WHERE m.mode = 'keysh' GROUP BY 1
)
SELECT fence, keeper_ids, keeper_keys FROM (
    SELECT (SELECT public.distlock_fence(max(l.fence)) FROM public.distlock_locks l
            WHERE l.key = ANY ($1)) AS fence,
        ARRAY(SELECT id FROM keepers) AS keeper_ids, ARRAY(SELECT key FROM keepers) AS keeper_keys
    WHERE CASE
        -- Usually another caller has acquired the lock since, which we can see without a row lock.
        WHEN $5 = 0 AND NOT EXISTS (SELECT FROM public.distlock_locks l
            WHERE l.key = $1[1] AND l.token = $3[1]) THEN false
        WHEN public.distlock_lock_rows($1) IS NULL THEN false
        -- A release leaves this row behind if it may have overtaken this statement.
        WHEN EXISTS (SELECT FROM public.distlock_callers c
            WHERE c.key = ANY ($1) AND c.token = ANY ($2) AND c.state = 'left') THEN false
        ELSE (SELECT bool_and(CASE WHEN $5 = 0
            THEN EXISTS (SELECT FROM public.distlock_locks l
                    WHERE l.key = asked.key AND l.token = earlier AND l.expires <= clock_timestamp()
                    FOR NO KEY UPDATE)
                AND NOT EXISTS (SELECT FROM public.distlock_locks l
                    WHERE l.key = asked.key FOR UPDATE SKIP LOCKED)
            ELSE EXISTS (SELECT FROM public.distlock_callers c
                    WHERE c.key = asked.key AND c.token = earlier AND c.state = 'holds' AND c.mode = $5
                    FOR NO KEY UPDATE SKIP LOCKED)
                AND NOT EXISTS (SELECT FROM public.distlock_callers c
                    WHERE c.key = asked.key AND c.token = earlier FOR UPDATE SKIP LOCKED) END)
            FROM asked) END
    OFFSET 0
) found
WHERE CASE WHEN $5 <> 0 OR keeper_ids <> '{}'
    THEN public.distlock_grant($1, $2, $4, $5, $6, fence) IS NOT NULL END
