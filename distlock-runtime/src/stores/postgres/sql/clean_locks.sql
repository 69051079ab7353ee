-- Scans the $2 keys after $1, and deletes the rows that nobody has used for an hour. A row stays
-- that long so that fencing tokens keep rising if the server's clock is set back. The scan follows
-- the primary key, because an index on `expires` would slow every acquisition. Skips locked rows.
--
-- Returns the number of rows `seen` and `deleted`, and the `cursor` of the next batch.
WITH batch AS (
    SELECT ctid, key FROM public.distlock_locks WHERE key > coalesce($1, '') ORDER BY key LIMIT $2
), deleted AS (
    DELETE FROM public.distlock_locks l WHERE l.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_locks e
        WHERE e.ctid = ANY (ARRAY(SELECT ctid FROM batch)) AND e.expires <= now() - interval '1 h'
            AND e.fence <= (date_part('epoch', now()) - 3600) * 1e6
            AND NOT EXISTS (SELECT FROM public.distlock_callers c WHERE c.key = e.key OFFSET 0)
        FOR UPDATE SKIP LOCKED))
    RETURNING 1
)
SELECT count(*) AS seen, (SELECT count(*) FROM deleted) AS deleted, max(key) AS cursor FROM batch
