-- Finds the locks whose renewal would block because another transaction has locked their row, and
-- returns their 1-based indexes. $1 and $2 are the keys and tokens.
--
-- As a side effect, the check locks the rows that aren't already locked. It changes no data, so the
-- commit doesn't need to wait for a flush to disk.
SELECT index FROM unnest($1, $2) WITH ORDINALITY asked (key, token, index)
WHERE (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
AND (EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token)
        FOR NO KEY UPDATE SKIP LOCKED)
OR EXISTS (SELECT FROM public.distlock_callers WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_callers
        WHERE (key, token) = (asked.key, asked.token) FOR NO KEY UPDATE SKIP LOCKED))
