-- Cleans a batch of $2 rows for the sweep $3, if its cursor is still $1, and saves the next cursor.
-- `<batch>` stands for one of `clean_*.sql`, which reads nothing without the `claim`.
--
-- Each sweep has a row with the empty key, which no lock has. Its `owner` is the cursor, or empty
-- between two passes. Its `expires` is the time of the last batch, so the row never looks live.
--
-- Returns the number of rows `deleted` and the next `cursor`, which is null at the end of the
-- table. Returns no row if another process has taken the batch.
WITH claim AS (
    SELECT FROM public.distlock_callers
    WHERE key = '' AND token = $3 AND owner = coalesce($1, '') AND <is_due>
    FOR UPDATE SKIP LOCKED
),
<batch>
UPDATE public.distlock_callers c
SET owner = CASE WHEN o.seen < $2 THEN '' ELSE o.cursor END, expires = now()
FROM outcome o WHERE c.key = '' AND c.token = $3 AND EXISTS (TABLE claim)
-- If a crash undoes the batch, it also undoes the cursor.
RETURNING o.deleted, nullif(c.owner, '') AS cursor, set_config('synchronous_commit', 'off', true)
