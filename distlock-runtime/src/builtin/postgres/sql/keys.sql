/*NO LOAD BALANCE*/
-- The first line keeps Pgpool-II from sending this to a standby.
--
-- Scans the 1,000 keys after $1. They are in the order of the database's collation, in which the
-- keys with one prefix needn't be adjacent.
--
-- Returns the `keys` that begin with $2 and may be held, and the `cursor` of the next page if there
-- is one.
SELECT array_agg(key) FILTER (WHERE may_be_held AND starts_with(key, $2)) AS keys,
    CASE WHEN count(*) = 1000 THEN max(key) END AS cursor
FROM (
    SELECT key, expires > now() OR has_callers OR NOT xmax = 0 AS may_be_held
    FROM public.distlock_locks WHERE key > $1 ORDER BY key LIMIT 1000
) batch
