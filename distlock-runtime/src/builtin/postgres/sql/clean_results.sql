-- Deletes up to $2 expired results, from the expiry $1 on. Skips locked rows.
--
-- Returns the number of rows `seen` and `deleted`, and the `cursor` of the next batch.
WITH deleted AS (
    DELETE FROM public.distlock_results r WHERE r.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_results e
        WHERE e.expires BETWEEN coalesce($1, '-infinity')::timestamptz AND now()
        ORDER BY e.expires LIMIT $2 FOR UPDATE SKIP LOCKED))
    RETURNING r.expires
)
SELECT count(*) AS seen, count(*) AS deleted, to_json(max(expires)) #>> '{}' AS cursor FROM deleted
