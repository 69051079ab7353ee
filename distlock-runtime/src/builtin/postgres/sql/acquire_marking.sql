-- Acquires a lock and writes its call's mark in one statement.
--
-- $1 to $5 are the arguments of `distlock_acquire_free`. If the function grants the lock, the mark
-- $7 is saved as the result of key $6 for $8 milliseconds. The mark isn't written if key $6 is
-- locked or already has a result row.
WITH answer AS (SELECT * FROM public.distlock_acquire_free($1, $2, $3, $4, $5)), marked AS (
    INSERT INTO public.distlock_results
        SELECT $6, $7, clock_timestamp() + $8 * interval '1 ms' FROM answer
        WHERE fence IS NOT NULL
            AND (SELECT l.expires > clock_timestamp() FROM public.distlock_locks l WHERE l.key = $6) IS NOT TRUE
        ON CONFLICT (key) DO NOTHING RETURNING key
)
SELECT fence, <result>, EXISTS (TABLE marked) AS is_marked, <with_flush> FROM answer
