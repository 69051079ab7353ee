-- Replaces the result of the key $1 with $3 for $4 milliseconds, if the token $2 holds the key's
-- lock. The schema's functions never replace a result, but the default of `Store::replace_result`
-- needs that. It runs if a store of the application wraps this one.
WITH held AS (
    SELECT key FROM public.distlock_locks
    WHERE key = $1 AND token = $2 AND expires > clock_timestamp() FOR NO KEY UPDATE
)
UPDATE public.distlock_results SET result = $3, expires = clock_timestamp() + $4 * interval '1 ms'
WHERE key = (SELECT key FROM held)
