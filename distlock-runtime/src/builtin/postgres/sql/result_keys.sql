/*NO LOAD BALANCE*/
-- The first line keeps Pgpool-II from sending this to a standby.
--
-- Scans the 1,000 results after the key $1. With $4, scans only those in the partial index of
-- `setup/index.rs`. Without that index, the same condition would make one page read the whole table.
--
-- Returns the `keys` that begin with $2 and end with $3, and the `cursor` of the next page if there
-- is one.
SELECT array_agg(key) FILTER (WHERE starts_with(key, $2) AND right(key, length($3)) = $3) AS keys,
    CASE WHEN count(*) = 1000 THEN max(key) END AS cursor
FROM (
    (SELECT key FROM public.distlock_results
        WHERE $4 AND key > $1 AND strpos(key, '%distlock.') > 0 ORDER BY key LIMIT 1000)
    UNION ALL
    (SELECT key FROM public.distlock_results WHERE NOT $4 AND key > $1 ORDER BY key LIMIT 1000)
) batch
