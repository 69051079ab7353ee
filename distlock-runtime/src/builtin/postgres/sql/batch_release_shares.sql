-- The batched form of `distlock_release`, for readers and permits. It locks all rows in key order,
-- and then removes the holders with a single `DELETE`, and subtracts them from their key's tally
-- (see `schema.sql`).
--
-- We fall back to the function if a lock was revoked, has expired, was just renewed or is held by a
-- transaction, or if its acquisition received no reply (`unanswered`).
--
-- The statement can't see waiters that arrived after it began, so it leaves `has_callers` set and
-- relies on `distlock_notify` to find the waiters to wake. As a result, the next writer misses the
-- fast path and needs a second request.
WITH members AS (<members>), locked AS (
    SELECT m.*, l.has_tally FROM members m,
        LATERAL (SELECT l.key, split_part(l.owner, ' ', 4) = l.fence::text AS has_tally
            FROM public.distlock_locks l WHERE l.key = m.key FOR NO KEY UPDATE) l,
        -- Lock the holders' rows now too, because a renewal locks them without locking the key's
        -- row. If we skipped a row here and waited for it later, we could deadlock with the
        -- renewal.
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
), tallied AS (
    UPDATE public.distlock_locks l SET owner = (
        SELECT CASE WHEN remaining < 32 THEN ''
            ELSE remaining || substr(l.owner, strpos(l.owner, ' ')) END
        FROM (SELECT split_part(l.owner, ' ', 1)::bigint - count(*) AS remaining
            FROM ended e WHERE e.key = l.key) tally)
    WHERE l.key = ANY (ARRAY(SELECT key FROM locked WHERE has_tally))
        AND split_part(l.owner, ' ', 4) = l.fence::text
    RETURNING 1
)
SELECT CASE WHEN NOT unanswered AND (key, token) IN (SELECT * FROM ended)
    THEN public.distlock_notify(key, false) IS NOT NULL
    ELSE <release> END, ordinality
FROM members
-- The counts force the writes to complete before either function runs. An asynchronous commit is
-- safe here: if a crash undoes a release, the lock is still freed when its lease expires.
--
-- `distlock_notify` relies on its caller to set `plan_cache_mode`. It returns `void`, which is
-- never null, so the `IS NOT NULL` above is always true.
WHERE (SELECT count(*) FROM ended) + (SELECT count(*) FROM tallied) >= 0
    AND (SELECT set_config('synchronous_commit', 'off', true)
        || set_config('plan_cache_mode', 'force_generic_plan', true)) IS NOT NULL
