-- Returns the `name` and the `cursor` of each sweep that is due, and creates the missing rows.
-- `sweep.sql` describes them. `NOT EXISTS` keeps the `INSERT` from waiting for a running batch.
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
