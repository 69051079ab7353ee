-- Cleans a batch of up to $2 rows for the sweep named $3, provided that the sweep's cursor is still
-- $1, and saves the next cursor. `<batch>` is replaced with one of the `clean_*.sql` fragments,
-- which scans no rows unless `claim` has locked the sweep's row.
--
-- Each sweep stores its state in a row of `distlock_callers` under the empty key, which no lock can
-- use. The `owner` column holds the cursor, and is empty between passes. The `expires` column holds
-- the time of the last batch, so the row is never mistaken for a live caller.
--
-- Returns the number of rows `deleted` and the next `cursor`, which is null at the end of the
-- table. Returns no row if another process has claimed the batch.
WITH claim AS (
    SELECT FROM public.distlock_callers
    WHERE key = '' AND token = $3 AND owner = coalesce($1, '') AND <is_due>
    FOR UPDATE SKIP LOCKED
),
<batch>
UPDATE public.distlock_callers c
SET owner = CASE WHEN o.seen < $2 THEN '' ELSE o.cursor END, expires = now()
FROM outcome o WHERE c.key = '' AND c.token = $3 AND EXISTS (TABLE claim)
-- An asynchronous commit is safe here: if a crash undoes the batch, it also rolls back the cursor.
RETURNING o.deleted, nullif(c.owner, '') AS cursor, set_config('synchronous_commit', 'off', true)
