-- Presents distlock's tables in the same form as Redis keys, so that the same checks work on both
-- stores. Each row has a key name, a ttl in milliseconds, and a `token/owner` value.
-- A held lock is named like `lock:{x:1}`, and has one row per holder. The suffix `:waits` marks a
-- queued caller, and `:left` marks a caller that has left, whose late requests will be rejected.
CREATE VIEW stands AS
    -- Cap the ttl at one day, because the expiry may be infinite.
    SELECT name, (date_part('epoch', least(expires, now() + interval '1 day') - now()) * 1000)::bigint AS millis, value
    FROM (
        SELECT format('lock:{%s}', key) AS name, expires, token || '/' || owner AS value
            FROM distlock_locks WHERE expires > now()
        UNION ALL
        SELECT format('lock:{%s}%s', key, CASE WHEN state <> 'holds' THEN ':' || state END), expires,
            token || '/' || split_part(owner, E'\t', 1) -- Strip the time after the owner.
            FROM distlock_callers WHERE expires > now()
        UNION ALL
        -- There may be thousands of saved results, so only include those whose ttl is too long.
        SELECT format('lock:{%s}:result', key), expires, ''
            FROM distlock_results
            -- A job's records are kept for a year, except for the records of individual attempts.
            WHERE expires > now() + CASE WHEN key ~ '(@status|%distlock\.(job|triggers))$' THEN interval '366 days' ELSE interval '61 min' END
    ) everything;
