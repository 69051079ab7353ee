-- A fast path for `distlock_acquire_free`, for a single lock whose call isn't idempotent.
--
-- Most keys are new, so we try a plain `INSERT` first, which is cheaper than a PL/pgSQL call. If
-- the key already has a row, we fall back to the function.
WITH created AS (
    INSERT INTO public.distlock_locks (key, token, owner, expires, fence)
        VALUES ($1, $2, $3, clock_timestamp() + $4 * interval '1 ms', public.distlock_fence(0))
        ON CONFLICT DO NOTHING RETURNING fence
)
SELECT coalesce((TABLE created), (public.distlock_acquire_free($1, $2, $3, $4, $5)).fence) AS fence,
    (TABLE created) IS NULL AS had_row
