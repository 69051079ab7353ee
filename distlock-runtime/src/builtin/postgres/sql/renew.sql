-- Calls `distlock_renew`, and returns the index of each renewed lock. Also returns the negated
-- index of each revoked lock.
WITH renewed AS (SELECT public.distlock_renew($1, $2, $3, $4) AS index)
SELECT index FROM renewed
UNION ALL
SELECT -asked.index FROM unnest($1, $2) WITH ORDINALITY asked (key, token, index)
WHERE CASE WHEN asked.index IN (SELECT index FROM renewed) THEN false
    -- `distlock_is_held` relies on its caller to set the plan mode.
    WHEN set_config('plan_cache_mode', 'force_generic_plan', true) IS NOT NULL
    THEN public.distlock_is_held(asked.key, asked.token || '.revoked') END
