/*NO LOAD BALANCE*/
-- The first line keeps Pgpool-II from sending this to a server that lags.
--
-- Returns for each member the milliseconds that are `remaining` of the lease that keeps it from its
-- key: the exclusive holder's, or the first to end of `max_holders` shares. It is null if there is none.
--
-- This neither writes nor locks a row, so it leaves no row versions that an open snapshot would keep.
SELECT ceil(1000 * date_part('epoch', coalesce(
    (SELECT l.expires FROM public.distlock_locks l WHERE l.key = m.key AND l.expires > now()),
    (SELECT min(c.expires) FROM public.distlock_callers c
        WHERE c.key = m.key AND c.state = 'holds' AND c.expires > now()
        HAVING count(*) >= m.max_holders)
) - now()))::bigint AS remaining, ordinality
FROM (<members>) m
