-- Returns the index, from 1, of each lock whose renewal would wait, because another transaction has
-- locked its row. $1 and $2 are the keys and tokens.
--
-- The test locks the other rows, but its commit needn't wait for a flush.
SELECT index FROM unnest($1, $2) WITH ORDINALITY asked (key, token, index)
WHERE (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
AND (EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_locks WHERE (key, token) = (asked.key, asked.token)
        FOR NO KEY UPDATE SKIP LOCKED)
OR EXISTS (SELECT FROM public.distlock_callers WHERE (key, token) = (asked.key, asked.token))
    AND NOT EXISTS (SELECT FROM public.distlock_callers
        WHERE (key, token) = (asked.key, asked.token) FOR NO KEY UPDATE SKIP LOCKED))
