-- Gives the exclusive lock of key $1 from token $2 to token $3, with owner $4 and a lease of $5
-- milliseconds. Returns a row if token $3 now holds the lock. If it already did, this is a retry.
--
-- If $6 is set, the new holder is about to start work, so it must not overtake a transaction that
-- has called `distlock_hold`. Only `FOR UPDATE` conflicts with that row lock. A holder that suspends
-- its lock doesn't set $6, because the transaction may be its own.
UPDATE public.distlock_locks l
SET token = $3, owner = $4, expires = clock_timestamp() + $5 * interval '1 ms',
    fence = public.distlock_fence(l.fence)
WHERE l.key = $1 AND l.token IN ($2, $3) AND l.expires > clock_timestamp()
    AND (NOT $6 OR EXISTS (SELECT FROM public.distlock_locks k
        WHERE k.key = $1 AND k.token IN ($2, $3) FOR UPDATE))
    -- A release leaves this row behind if it may have overtaken this statement.
    AND NOT EXISTS (SELECT FROM public.distlock_callers c
        WHERE c.key = $1 AND c.token = $3 AND c.state = 'left' AND c.expires > clock_timestamp())
RETURNING true
