/*NO LOAD BALANCE*/
-- The hint above stops Pgpool-II from sending this statement to a standby.
--
-- Scans up to 1,000 results after key $1. If $4 is true, scans only the results in the partial
-- index that `setup/index.rs` creates. Set $4 only if the index exists, or fetching a single page
-- could read the whole table.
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
