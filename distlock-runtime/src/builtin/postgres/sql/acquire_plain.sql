-- `distlock_acquire_free` for one lock that looks for no result. Most keys are new, and a plain
-- `INSERT` costs less than a call of PL/pgSQL. The function handles a key that has a row.
WITH created AS (
    INSERT INTO public.distlock_locks (key, token, owner, expires, fence)
        VALUES ($1, $2, $3, clock_timestamp() + $4 * interval '1 ms', public.distlock_fence(0))
        ON CONFLICT DO NOTHING RETURNING fence
)
SELECT coalesce((TABLE created), (public.distlock_acquire_free($1, $2, $3, $4, $5)).fence) AS fence,
    (TABLE created) IS NULL AS had_row
