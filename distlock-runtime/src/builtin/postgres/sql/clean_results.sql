-- Deletes up to $2 expired results, starting from expiry time $1. Skips locked rows.
--
-- This fragment replaces `<batch>` in `sweep.sql`. `outcome` returns the number of rows `seen` and
-- `deleted`, and the `cursor` for the next batch.
deleted AS (
    DELETE FROM public.distlock_results r WHERE r.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_results e
        WHERE e.expires BETWEEN coalesce($1, '-infinity')::timestamptz AND now()
            AND EXISTS (TABLE claim)
        ORDER BY e.expires LIMIT $2 FOR UPDATE SKIP LOCKED))
    RETURNING r.expires
), outcome AS (
    SELECT count(*) AS seen, count(*) AS deleted, to_json(max(expires)) #>> '{}' AS cursor FROM deleted
)
