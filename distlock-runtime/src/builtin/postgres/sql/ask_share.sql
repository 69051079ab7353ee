-- A fast path for `distlock_acquire_or_queue`, for a single reader or permit that needs neither a
-- fencing token nor a saved result.
--
-- The statement grants the lock directly if there is room for another holder, and all of the key's
-- callers are holders in the same mode. This is cheaper than calling the function, which handles
-- all other cases. `batch_ask.sql` explains why the check can't miss a concurrent holder.
--
-- A key that has a tally (see `schema.sql`), or needs one, is left to the function too. Updating
-- the tally here would make the statement slower for every other key.
WITH claimed AS (
    INSERT INTO public.distlock_locks AS l (key, has_callers, fence)
        VALUES ($1[1], true, public.distlock_fence(0))
        ON CONFLICT (key) DO UPDATE SET has_callers = true, fence = public.distlock_fence(l.fence)
        WHERE l.token = '' AND split_part(l.owner, ' ', 4) <> l.fence::text
            AND l.ctid = (SELECT seen.ctid FROM public.distlock_locks seen WHERE seen.key = l.key)
            AND (SELECT count(*) < CASE WHEN $4 BETWEEN 1 AND 32 THEN $4 ELSE 32 END
                    AND bool_or(c.state <> 'holds' OR c.mode <> $4 OR c.token = $2[1]) IS NOT TRUE
                FROM public.distlock_callers c WHERE c.key = l.key)
        RETURNING key
), granted AS (
    INSERT INTO public.distlock_callers
        SELECT key, $2[1], $3, $4, 'holds', 0, clock_timestamp() + $5 * interval '1 ms' FROM claimed
        ON CONFLICT DO NOTHING RETURNING key
)
SELECT <answer> FROM public.distlock_acquire_or_queue($1, $2, $3, $4, $5, $6, $7, $8)
WHERE NOT EXISTS (SELECT FROM granted)
UNION ALL
-- The client treats any non-null `fence` as a grant, so 0 is enough.
SELECT 0, NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM granted
