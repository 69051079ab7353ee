/*NO LOAD BALANCE*/
-- The hint above stops Pgpool-II from sending this statement to a lagging server.
--
-- For each member, returns the milliseconds `remaining` on the lease that blocks it, or null if no
-- lease does. This is the exclusive holder's lease or, if the key has at least `max_holders`
-- readers or permit holders, the first of their leases to expire.
--
-- The statement doesn't write or lock any rows, so it leaves no dead row versions that would pile
-- up while a snapshot is open.
SELECT ceil(1000 * date_part('epoch', coalesce(
    (SELECT l.expires FROM public.distlock_locks l WHERE l.key = m.key AND l.expires > now()),
    (SELECT min(c.expires) FROM public.distlock_callers c
        WHERE c.key = m.key AND c.state = 'holds' AND c.expires > now()
        HAVING count(*) >= m.max_holders)
) - now()))::bigint AS remaining, ordinality
FROM (<members>) m
