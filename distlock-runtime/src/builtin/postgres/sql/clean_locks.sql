-- Scans the $2 keys after the cursor $1, and deletes the rows that nobody has used for an hour. A row
-- stays that long so that fencing tokens keep rising if the server's clock is set back. The scan
-- follows the primary key, because an index on `expires` would slow every acquisition. Skips locked
-- rows.
--
-- The cursor is a JSON array of the previous key and the last key of the pass. The first batch fixes
-- the last key, because a pass could otherwise follow ascending keys for ever. The scan may pass it, but
-- later keys don't count as `seen`. With a second bound, the planner might sort the whole range.
--
-- This is a part of `sweep.sql`.
-- Its `outcome` has the number of rows `seen` and `deleted`, and the `cursor` of the next batch.
pass AS (
    SELECT coalesce($1::json ->> 1, (SELECT max(key) FROM public.distlock_locks)) AS last
), batch AS (
    SELECT ctid, key FROM public.distlock_locks
    WHERE key > coalesce($1::json ->> 0, '') AND EXISTS (TABLE claim) ORDER BY key LIMIT $2
), deleted AS (
    DELETE FROM public.distlock_locks l WHERE l.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_locks e
        WHERE e.ctid = ANY (ARRAY(SELECT ctid FROM batch)) AND e.expires <= now() - interval '1 h'
            AND e.fence <= (date_part('epoch', now()) - 3600) * 1e6
            AND NOT EXISTS (SELECT FROM public.distlock_callers c WHERE c.key = e.key OFFSET 0)
        FOR UPDATE SKIP LOCKED))
    RETURNING 1
), outcome AS (
    SELECT count(*) FILTER (WHERE key <= (SELECT last FROM pass)) AS seen,
        (SELECT count(*) FROM deleted) AS deleted,
        json_build_array(max(key), (SELECT last FROM pass))::text AS cursor FROM batch
)
