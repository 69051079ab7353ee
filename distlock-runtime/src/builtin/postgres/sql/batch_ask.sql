-- The batched form of `distlock_acquire_or_queue`. A member may have several keys, so sorting the
-- members isn't enough to lock rows in key order. Instead, we first lock the rows of all their
-- keys, in that order.
--
-- Readers and permits are granted in bulk if there is room for them, nobody waits, and the
-- holders have the same mode. This is much cheaper than calling the function, which handles all
-- other members.
--
-- We read the holders before we lock the rows, so another transaction could add a holder in
-- between. However, every grant updates the key's row, so an unchanged `ctid` proves that we didn't
-- miss a holder. We can still miss a waiter, but only if it arrived after this statement began.
WITH members AS (<members>), shares AS (
    SELECT key, tokens, owner, mode, ttl, holders + number AS total FROM (
        -- The first member of each key finds an upper bound on the holders, or -1 if the key needs
        -- the function. The bound comes from the key's tally (see `schema.sql`), if it has one.
        SELECT *, coalesce(max(CASE WHEN number = 1 THEN (
            SELECT CASE
                WHEN seen.token <> '' OR (SELECT true FROM public.distlock_callers c
                    WHERE c.key = seen.key AND c.place > 0 ORDER BY least(c.mode, 0), c.place
                    LIMIT 1) THEN -1
                WHEN split_part(seen.owner, ' ', 4) <> seen.fence::text THEN (
                    SELECT CASE WHEN bool_or(c.state <> 'holds' OR c.mode <> m.mode) THEN -1
                        ELSE count(*) END
                    FROM public.distlock_callers c WHERE c.key = seen.key)
                WHEN split_part(seen.owner, ' ', 2) <> m.mode::text THEN -1
                ELSE split_part(seen.owner, ' ', 1)::bigint END
            FROM public.distlock_locks seen WHERE seen.key = m.key
        ) END) OVER (PARTITION BY key), 0) AS holders
        FROM (
            SELECT keys[1] AS key, tokens, owner, mode, ttl, row_number() OVER by_key AS number,
                min(mode) OVER by_key = max(mode) OVER by_key AS same_mode
            FROM members WHERE is_plain_share
            WINDOW by_key AS (PARTITION BY keys[1] ORDER BY ordinality
                ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)
        ) m WHERE same_mode
    ) m
    WHERE holders >= 0 AND (mode = -1 OR holders + number <= mode)
), claimed AS (
    -- `ON CONFLICT` locks every existing row, even if it doesn't update the row. We leave a row
    -- that has a token to the function, because the last exclusive holder's transaction may still
    -- hold the lock through `distlock_hold`.
    INSERT INTO public.distlock_locks AS l (key, has_callers, fence)
        SELECT key, key IN (SELECT key FROM shares), public.distlock_fence(0)
        FROM (SELECT DISTINCT unnest(keys) AS key FROM members) asked ORDER BY key
        ON CONFLICT (key) DO UPDATE SET has_callers = true, (fence, owner) = (
            SELECT next, CASE WHEN total > 32 THEN concat_ws(' ', total, mode, 0, next) ELSE '' END
            FROM (SELECT max(s.total) AS total, min(s.mode) AS mode,
                public.distlock_fence(l.fence) AS next FROM shares s WHERE s.key = l.key) tally)
        WHERE excluded.has_callers AND l.token = ''
            AND l.ctid = (SELECT seen.ctid FROM public.distlock_locks seen WHERE seen.key = l.key)
        RETURNING key
), granted AS (
    INSERT INTO public.distlock_callers
        SELECT key, tokens[1], owner, mode, 'holds', 0, clock_timestamp() + ttl * interval '1 ms'
        FROM shares
        WHERE (key IN (SELECT key FROM claimed)) IS TRUE
        ON CONFLICT DO NOTHING RETURNING key, token
)
-- When the function refuses a member, it turns off `synchronous_commit` for the whole transaction.
-- The grants in the same batch must be durable, so we reset the setting by passing NULL.
SELECT <answer>, m.ordinality, set_config('synchronous_commit', NULL, true)
FROM (
    SELECT *, is_plain_share AND (keys[1], tokens[1]) IN (SELECT * FROM granted) AS is_granted
    FROM members
    -- The counts force the writes to complete before the function runs.
    WHERE (SELECT count(*) FROM claimed) + (SELECT count(*) FROM granted) >= 0 OFFSET 0
) m LEFT JOIN LATERAL (
    SELECT * FROM public.distlock_acquire_or_queue(m.keys, m.tokens, m.owner, m.mode, m.ttl,
        m.idempotent, m.waits, m.patience)
    WHERE NOT m.is_granted OFFSET 0
) answer (new_fence) ON true,
-- The client treats any non-null `fence` as a grant, so 0 is enough.
LATERAL (SELECT CASE WHEN m.is_granted THEN 0 ELSE new_fence END AS fence) f
