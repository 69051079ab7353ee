-- Calls `distlock_acquire_free`. If that grants the lock, saves the mark $7 as the result of the
-- key $6 for $8 milliseconds, unless that key has a holder or a result.
WITH answer AS (SELECT * FROM public.distlock_acquire_free($1, $2, $3, $4, $5)), marked AS (
    INSERT INTO public.distlock_results
        SELECT $6, $7, clock_timestamp() + $8 * interval '1 ms' FROM answer
        WHERE fence IS NOT NULL
            AND (SELECT l.expires > clock_timestamp() FROM public.distlock_locks l WHERE l.key = $6) IS NOT TRUE
        ON CONFLICT (key) DO NOTHING RETURNING key
)
SELECT fence, <result>, EXISTS (TABLE marked) AS is_marked FROM answer
