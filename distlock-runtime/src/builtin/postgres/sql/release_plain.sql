-- `distlock_release` for one exclusive lock without a result. The function handles a lock that is
-- unanswered, revoked, expired or waited for.
--
-- The commit is asynchronous: if a crash undoes the release, the lock ends with its lease.
WITH ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity'
    WHERE key = $1 AND token = $2 AND expires > clock_timestamp()
        -- With a plain `NOT $5`, a custom plan could seem cheaper, and each call would be planned.
        AND CASE WHEN NOT has_callers THEN NOT $5 END
    RETURNING set_config('synchronous_commit', 'off', true) IS NOT NULL
)
SELECT coalesce((TABLE ended), <release>)
