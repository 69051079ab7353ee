-- A fast path for `distlock_release`, for a single exclusive lock with no result to save. We fall
-- back to the function if the lock was revoked or has expired, or if its acquisition received no
-- reply ($5).
--
-- `distlock_notify` reads the queue after the row is locked, so it can't miss a waiter. Expired
-- callers are left for the next acquisition to delete.
WITH ended AS (
    UPDATE public.distlock_locks SET expires = '-infinity'
    WHERE key = $1 AND token = $2
        -- With a plain `NOT $5`, a custom plan could look cheaper than the generic plan, and the
        -- server would then replan the statement on every call.
        AND CASE WHEN expires > clock_timestamp() THEN NOT $5 END
    -- `distlock_notify` relies on its caller to choose the planner's settings.
    RETURNING CASE WHEN NOT has_callers THEN true
        WHEN (set_config('plan_cache_mode', 'force_generic_plan', true)
            || set_config('enable_seqscan', 'off', true)) IS NOT NULL
        THEN public.distlock_notify($1, false) IS NOT NULL END
)
SELECT coalesce((TABLE ended), <release>) WHERE <without_flush>
