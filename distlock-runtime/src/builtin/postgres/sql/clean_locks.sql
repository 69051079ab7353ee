-- Scans up to $2 keys after cursor $1, and deletes the rows that have been unused for an hour.
-- Skips locked rows.
--
-- We retain rows for an hour so that fencing tokens keep increasing even if the server's clock is
-- set back. The scan uses the primary key, because an index on `expires` would slow down every
-- acquisition.
--
-- A row also stays for as long as its key has a result. An acquisition looks for a result before it
-- inserts a row, and relies on that `INSERT` failing if a holder has saved a result in between. The
-- hour doesn't ensure this, because it counts from the start of a lock that was released. We look
-- for the result again once the row is locked, because our snapshot may predate the save.
--
-- The cursor is a JSON array of two keys: the last key scanned, and the key at which the pass
-- stops. The first batch chooses where to stop, because the pass might otherwise never finish while
-- the application keeps creating higher keys. A batch may scan beyond that point, but the extra
-- keys aren't included in `seen`. The scan itself has no upper bound, because the planner might
-- then sort the whole range.
--
-- This fragment replaces `<batch>` in `sweep.sql`. `outcome` returns the number of rows `seen` and
-- `deleted`, and the `cursor` for the next batch.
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
            AND NOT EXISTS (SELECT FROM public.distlock_results r
                WHERE r.key = e.key AND r.expires > now() OFFSET 0)
        FOR UPDATE SKIP LOCKED))
        AND public.distlock_result(l.key) IS NULL
    RETURNING 1
), outcome AS (
    SELECT count(*) FILTER (WHERE key <= (SELECT last FROM pass)) AS seen,
        (SELECT count(*) FROM deleted) AS deleted,
        json_build_array(max(key), (SELECT last FROM pass))::text AS cursor FROM batch
)
