-- Returns those of the keys $1 that a waiter should ask for again, because a transaction that kept
-- the lock has ended. Never waits for a row lock.
--
-- `distlock_hold` locks a holder's row `FOR KEY SHARE`, and only `FOR UPDATE` conflicts with that.
-- While the row is locked, this statement writes nothing. Otherwise it locks the row for a moment,
-- and its commit needn't wait for a flush.
SELECT asked.key FROM unnest($1) asked (key)
WHERE (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
AND CASE
    -- Transactions may keep several shares. The end of one may be enough for a permit.
    WHEN EXISTS (SELECT FROM public.distlock_callers c
        WHERE c.key = asked.key AND c.state = 'holds' AND c.expires <= now() OFFSET 0)
    THEN EXISTS (SELECT FROM public.distlock_callers c
        WHERE c.key = asked.key AND c.state = 'holds' AND c.expires <= now() FOR UPDATE SKIP LOCKED)
    ELSE EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = asked.key FOR UPDATE SKIP LOCKED)
END
