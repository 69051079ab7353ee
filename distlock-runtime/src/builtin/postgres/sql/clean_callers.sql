-- Scans up to $2 callers after cursor $1, and deletes those that have expired. Skips locked rows.
--
-- This fragment replaces `<batch>` in `sweep.sql`. `outcome` returns the number of rows `seen` and
-- `deleted`, and the `cursor` for the next batch.
batch AS (
    SELECT ctid, key, token FROM public.distlock_callers
    WHERE (key, token) > (coalesce($1::json ->> 0, ''), coalesce($1::json ->> 1, ''))
        AND EXISTS (TABLE claim)
    ORDER BY key, token LIMIT $2
), deleted AS (
    DELETE FROM public.distlock_callers c WHERE c.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_callers e
        WHERE e.ctid = ANY (ARRAY(SELECT ctid FROM batch)) AND e.expires <= now() AND e.key <> ''
            FOR UPDATE SKIP LOCKED))
    RETURNING 1
), outcome AS (
    SELECT (SELECT count(*) FROM batch) AS seen, (SELECT count(*) FROM deleted) AS deleted,
        (SELECT json_build_array(key, token)::text FROM batch
            ORDER BY key DESC, token DESC LIMIT 1) AS cursor
)
