-- Compares and swaps a batch of results. If the result of a member's key equals `old`, it is
-- replaced with `new`, or deleted if `keep` is 0. If `is_tail` is set, `old` contains only the last
-- 40 characters of the expected result.
--
-- Returns `is_replaced` for each member, and the `result` that was found if the swap failed.
--
-- We lock the key's row, so that no caller can acquire the lock and read the old result during the
-- swap. If several members have the same key, we only try the first member's swap. We also skip a
-- mark that the application has deleted in a transaction that is still open, because the whole
-- batch would otherwise wait for that transaction.
WITH members AS (<members>), free AS (
    INSERT INTO public.distlock_locks AS l (key) SELECT DISTINCT key FROM members ORDER BY key
        ON CONFLICT (key) DO UPDATE SET fence = l.fence WHERE l.expires <= clock_timestamp()
        RETURNING key
), unlocked AS (
    SELECT key FROM public.distlock_results WHERE key = ANY (ARRAY(SELECT key FROM free))
        FOR UPDATE SKIP LOCKED
), tried AS (
    SELECT DISTINCT ON (key) *, clock_timestamp() + keep * interval '1 ms' AS until FROM members
    WHERE key = ANY (ARRAY(SELECT key FROM free))
        AND (old IS NULL OR key = ANY (ARRAY(SELECT key FROM unlocked)))
    ORDER BY key, ordinality
), created AS (
    INSERT INTO public.distlock_results AS r SELECT key, new, until FROM tried WHERE old IS NULL
        ON CONFLICT (key) DO UPDATE SET result = excluded.result, expires = excluded.expires
        WHERE r.expires <= clock_timestamp()
        RETURNING key
), updated AS (
    UPDATE public.distlock_results r SET result = t.new, expires = t.until FROM tried t
    WHERE r.key = ANY (ARRAY(SELECT key FROM tried WHERE keep > 0))
        AND r.key = t.key AND r.expires > clock_timestamp()
        AND t.old = CASE WHEN t.is_tail THEN right(r.result, 40) ELSE r.result END
    RETURNING r.key
), deleted AS (
    DELETE FROM public.distlock_results r USING tried t
    WHERE r.key = ANY (ARRAY(SELECT key FROM tried WHERE keep = 0))
        AND r.key = t.key AND r.expires > clock_timestamp()
        AND t.old = CASE WHEN t.is_tail THEN right(r.result, 40) ELSE r.result END
    RETURNING r.key
), answers AS (
    SELECT key, ordinality, ordinality = ANY (ARRAY(
        SELECT ordinality FROM tried
        WHERE key = ANY (ARRAY(TABLE created UNION ALL TABLE updated UNION ALL TABLE deleted))
    )) AS is_replaced FROM members
)
SELECT is_replaced, <result>, ordinality, <with_flush> FROM (
    SELECT *, CASE WHEN NOT is_replaced THEN public.distlock_result(key) END AS result
    FROM answers OFFSET 0
) found
