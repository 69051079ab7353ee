/*NO LOAD BALANCE*/
-- The hint above stops Pgpool-II from sending this statement to a standby.
--
-- Scans up to 1,000 keys after $1. We can't scan just the prefix's range, because the database's
-- collation doesn't necessarily sort keys with the same prefix next to each other.
--
-- Returns the `keys` that begin with $2 and may be held, and the `cursor` of the next page if there
-- is one.
SELECT array_agg(key) FILTER (WHERE may_be_held AND starts_with(key, $2)) AS keys,
    CASE WHEN count(*) = 1000 THEN max(key) END AS cursor
FROM (
    SELECT key, expires > now() OR has_callers OR NOT xmax = 0 AS may_be_held
    FROM public.distlock_locks WHERE key > $1 ORDER BY key LIMIT 1000
) batch
