-- Deletes the call's mark in the transaction that saves its result, so that no exit of the process can
-- leave the mark behind the result. `in_snapshot.sql` follows.
--
-- A snapshot that has an older text of the mark deletes nothing, and so gets no conflict. Under
-- `SERIALIZABLE`, the predicate lock of this read would abort the saves of other keys.
WITH unmarked AS (
    DELETE FROM public.distlock_results
    WHERE key = $1::text::jsonb #>> '{mark,0}' AND result = $1::text::jsonb #>> '{mark,1}'
        AND current_setting('transaction_isolation') <> 'serializable'
)
