-- `distlock_acquire_or_queue` for a batch. A member may have several keys, so the rows of all
-- members are locked first, in key order.
--
-- Readers and permits are granted together if there is room, and the key has only holders of the
-- same mode. That costs a fraction of the function, which handles all other members.
--
-- The holders are read before the rows are locked. Each grant changes the key's row, so an
-- unchanged row proves that no holder was missed. A waiter that was missed arrived after this
-- statement began.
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
    -- This also locks the rows that it doesn't update. If a row has a token, its last exclusive
    -- holder may still be in `distlock_hold`.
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
-- A refusal turns `synchronous_commit` off for the whole transaction, but a grant needs it. NULL
-- resets the setting.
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
-- Any fence means a grant.
LATERAL (SELECT CASE WHEN m.is_granted THEN 0 ELSE new_fence END AS fence) f
