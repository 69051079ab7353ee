-- The batched form of `distlock_acquire_or_queue`. A member may have several keys, so sorting the
-- members isn't enough to lock rows in key order. Instead, we first lock the rows of all their
-- keys, in that order.
--
-- Readers and permits are granted in bulk if there is room for them, and all of the key's callers
-- are holders in the same mode. This is much cheaper than calling the function, which handles all
-- other members.
--
-- We read the holders before we lock the rows, so another transaction could add a holder in
-- between. However, every grant updates the key's row, so an unchanged `ctid` proves that we didn't
-- miss a holder. We can still miss a waiter, but only if it arrived after this statement began.
WITH members AS (<members>), shares AS (
    SELECT m.keys[1] AS key, m.* FROM (
        SELECT *, row_number() OVER (by_key ORDER BY ordinality) AS number,
            min(mode) OVER by_key = max(mode) OVER by_key AS same_mode
        FROM members WHERE is_plain_share WINDOW by_key AS (PARTITION BY keys)
    ) m, LATERAL (
        SELECT count(*),
            bool_or(c.state <> 'holds' OR c.mode <> m.mode OR c.token = m.tokens[1]) AS has_others
        FROM public.distlock_callers c WHERE c.key = m.keys[1]
    ) holders
    WHERE m.same_mode AND holders.has_others IS NOT TRUE
        AND (m.mode = -1 OR holders.count + m.number <= m.mode)
), claimed AS (
    -- `ON CONFLICT` locks every existing row, even if it doesn't update the row. We leave a row
    -- that has a token to the function, because the last exclusive holder's transaction may still
    -- hold the lock through `distlock_hold`.
    INSERT INTO public.distlock_locks AS l (key, has_callers, fence)
        SELECT key, key IN (SELECT key FROM shares), public.distlock_fence(0)
        FROM (SELECT DISTINCT unnest(keys) AS key FROM members) asked ORDER BY key
        ON CONFLICT (key) DO UPDATE SET has_callers = true, fence = public.distlock_fence(l.fence)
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
