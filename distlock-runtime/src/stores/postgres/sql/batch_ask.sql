-- `distlock_acquire_or_queue` for a batch. A member may have several keys, so the rows of all are locked first.
--
-- A refusal turns `synchronous_commit` off for the transaction, and a grant needs it. A null resets the setting.
WITH members AS (<members>)
SELECT <answer>, m.ordinality, set_config('synchronous_commit', NULL, true)
FROM (
    SELECT * FROM members
    -- These are the settings that `distlock_lock_rows` expects of its callers.
    WHERE (SELECT CASE WHEN set_config('enable_seqscan', 'off', true) || set_config('plan_cache_mode', 'force_generic_plan', true) <> ''
        THEN public.distlock_lock_rows(ARRAY(SELECT unnest(keys) FROM members))::text END) IS NOT NULL OFFSET 0
) m, LATERAL public.distlock_acquire_or_queue(m.keys, m.tokens, m.owner, m.mode, m.ttl, m.idempotent, m.waits, m.patience) answer
