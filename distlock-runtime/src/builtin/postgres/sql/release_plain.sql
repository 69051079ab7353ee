-- A fast path for `distlock_release`, for a single exclusive lock with no result to save. We fall
-- back to the function if the lock was revoked, has expired or has waiters, or if its acquisition
-- received no reply ($5).
--
-- An asynchronous commit is safe here: if a crash undoes the release, the lock is still freed when
-- its lease expires.
WITH ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity'
    WHERE key = $1 AND token = $2 AND expires > clock_timestamp()
        -- With a plain `NOT $5`, a custom plan could look cheaper than the generic plan, and the
        -- server would then replan the statement on every call.
        AND CASE WHEN NOT has_callers THEN NOT $5 END
    RETURNING set_config('synchronous_commit', 'off', true) IS NOT NULL
)
SELECT coalesce((TABLE ended), <release>)
