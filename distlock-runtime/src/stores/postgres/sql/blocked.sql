-- The index of each lock whose renewal would wait, because another transaction has locked its row.
--
-- It locks the other rows to find that out, and needn't wait for the disk.
SELECT index FROM unnest($1, $2) WITH ORDINALITY asked (key, token, index)
WHERE (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
AND (EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token)
        FOR NO KEY UPDATE SKIP LOCKED)
OR EXISTS (SELECT FROM public.distlock_callers WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_callers
        WHERE (key, token) = (asked.key, asked.token) FOR NO KEY UPDATE SKIP LOCKED))
