-- What is in the tables of distlock, as it would be in Redis: a name, for how many milliseconds it stays, and `token/owner`.
-- `lock:{x:1}` is a lock that is held. It has a row for each holder. Behind this name stands `:waits` for a caller in the queue,
-- and `:left` for one whose requests are refused if they come late.
CREATE VIEW stands AS
    -- An expiry may be infinite.
    SELECT name, (date_part('epoch', least(expires, now() + interval '1 day') - now()) * 1000)::bigint AS millis, value
    FROM (
        SELECT format('lock:{%s}', key) AS name, expires, token || '/' || owner AS value
            FROM distlock_locks WHERE expires > now()
        UNION ALL
        SELECT format('lock:{%s}%s', key, CASE WHEN state <> 'holds' THEN ':' || state END), expires,
            token || '/' || split_part(owner, E'\t', 1) -- The time of a share follows its owner.
            FROM distlock_callers WHERE expires > now()
        UNION ALL
        -- There may be thousands of saved results. One is of interest only if it stays for too long.
        SELECT format('lock:{%s}:result', key), expires, ''
            FROM distlock_results
            -- The records of a job, apart from those of its attempts, are kept for a year.
            WHERE expires > now() + CASE WHEN key ~ '(@status|%distlock\.(job|triggers))$' THEN interval '366 days' ELSE interval '61 min' END
    ) everything;
