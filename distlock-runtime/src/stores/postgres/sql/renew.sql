-- Calls `distlock_renew`. It also returns the negative index of each lock that is revoked.
WITH renewed AS (SELECT public.distlock_renew($1, $2, $3, $4) AS index)
SELECT index FROM renewed
UNION ALL
SELECT -asked.index FROM unnest($1, $2) WITH ORDINALITY asked (key, token, index)
WHERE CASE WHEN asked.index IN (SELECT index FROM renewed) THEN false
    -- `distlock_is_held` expects the plan mode of its callers.
    WHEN set_config('plan_cache_mode', 'force_generic_plan', true) IS NOT NULL
    THEN public.distlock_is_held(asked.key, asked.token || '.revoked') END
