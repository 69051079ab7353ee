-- Scans the $2 callers after the cursor $1, and deletes the expired ones. Skips locked rows.
--
-- Returns the number of rows `seen` and `deleted`, and the `cursor` of the next batch.
WITH batch AS (
    SELECT ctid, key, token FROM public.distlock_callers
    WHERE (key, token) > (coalesce($1::json ->> 0, ''), coalesce($1::json ->> 1, ''))
    ORDER BY key, token LIMIT $2
), deleted AS (
    DELETE FROM public.distlock_callers c WHERE c.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_callers e
        WHERE e.ctid = ANY (ARRAY(SELECT ctid FROM batch)) AND e.expires <= now()
            FOR UPDATE SKIP LOCKED))
    RETURNING 1
)
SELECT (SELECT count(*) FROM batch) AS seen, (SELECT count(*) FROM deleted) AS deleted,
    (SELECT json_build_array(key, token)::text FROM batch
        ORDER BY key DESC, token DESC LIMIT 1) AS cursor
