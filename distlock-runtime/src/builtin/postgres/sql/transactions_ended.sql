-- Returns the keys in $1 that a waiter should try to acquire again, because a transaction that held
-- the lock has finished. Never waits for a row lock.
--
-- `distlock_hold` locks a holder's row `FOR KEY SHARE`, which conflicts only with `FOR UPDATE`, so
-- we try to lock the row in that mode. While the transaction is open, we skip the row and write
-- nothing. Otherwise, we lock the row briefly but change no data, so the commit doesn't need to
-- wait for a flush to disk.
SELECT asked.key FROM unnest($1) asked (key)
WHERE (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
AND CASE
    -- Several readers or permit holders may have open transactions. Return the key as soon as any
    -- of those transactions finishes, because a waiter may need only one free permit.
    WHEN EXISTS (SELECT FROM public.distlock_callers c
        WHERE c.key = asked.key AND c.state = 'holds' AND c.expires <= now() OFFSET 0)
    THEN EXISTS (SELECT FROM public.distlock_callers c
        WHERE c.key = asked.key AND c.state = 'holds' AND c.expires <= now() FOR UPDATE SKIP LOCKED)
    ELSE EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = asked.key FOR UPDATE SKIP LOCKED)
END
