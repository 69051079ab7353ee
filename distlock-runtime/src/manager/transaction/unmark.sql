-- Deletes the call's mark in the same transaction that saves its result, so that the mark can't be
-- left behind if the process exits after the save. This fragment is prepended to `in_snapshot.sql`.
--
-- The `DELETE` matches on the mark's value. If the transaction's snapshot contains an older value,
-- nothing is deleted, which avoids a conflict with the later update. Under `SERIALIZABLE`, we skip
-- the deletion, because reading the mark would take a predicate lock that would abort the
-- transactions that save other keys' results.
WITH unmarked AS (
    DELETE FROM public.distlock_results
    WHERE key = $1::text::jsonb #>> '{mark,0}' AND result = $1::text::jsonb #>> '{mark,1}'
        AND current_setting('transaction_isolation') <> 'serializable'
)
