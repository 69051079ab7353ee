-- Replaces the result of key $1 with $3, provided that token $2 holds the key's lock. The new
-- result expires after $4 milliseconds.
--
-- The default implementation of `Store::replace_result` needs this statement, because the functions
-- in `schema.sql` never overwrite a result. That implementation runs when the application wraps
-- this store in a custom store.
WITH held AS (
    SELECT key FROM public.distlock_locks
    WHERE key = $1 AND token = $2 AND expires > clock_timestamp() FOR NO KEY UPDATE
)
UPDATE public.distlock_results SET result = $3, expires = clock_timestamp() + $4 * interval '1 ms'
WHERE key = (SELECT key FROM held)
