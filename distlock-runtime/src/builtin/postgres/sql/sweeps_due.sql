-- Returns the `name` and `cursor` of each sweep that is due. Also creates the row for any sweep
-- that doesn't have one yet (see `sweep.sql`).
--
-- Without the `NOT EXISTS`, the `INSERT` would wait for any batch that is updating a sweep's row.
WITH sweeps AS (
    SELECT token, owner, expires FROM public.distlock_callers WHERE key = ''
), created AS (
    INSERT INTO public.distlock_callers (key, token, owner, mode, state, place, expires)
        SELECT '', name, '', 0, 'sweeps', 0, '-infinity'
        FROM unnest('{callers,locks,results}'::text[]) name
        WHERE NOT EXISTS (SELECT FROM sweeps WHERE token = name)
        ON CONFLICT DO NOTHING RETURNING token, owner, expires
)
SELECT token AS name, nullif(owner, '') AS cursor FROM (TABLE sweeps UNION ALL TABLE created) s
WHERE <is_due> AND set_config('synchronous_commit', 'off', true) IS NOT NULL
