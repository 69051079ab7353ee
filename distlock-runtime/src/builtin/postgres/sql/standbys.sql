-- Counts the standbys that a commit waits for, and the standbys that are connected:
--
-- - `following`: those that receive the log. Backups and logical subscribers can't be promoted.
-- - `stalled`: those that haven't started to stream, for example because they have diverged
-- - `confirming`: those that `synchronous_standby_names` includes
-- - `subscribers`: the logical subscribers that can confirm a commit in place of a standby
--
-- `state` and `sync_state` are NULL unless the user has `pg_read_all_stats`. In that case, we
-- assume that every standby works, and recognize a synchronous subscriber by its name.
SELECT CASE
        WHEN current_setting('synchronous_standby_names') = ''
            OR current_setting('synchronous_commit') IN ('off', 'local') THEN 0
        ELSE coalesce(substring(lower(current_setting('synchronous_standby_names'))
            FROM '^ *(?:any|first)? *([0-9]+) *[(]')::bigint, 1)
    END AS awaited,
    count(*) FILTER (WHERE coalesce(state, '') NOT IN ('startup', 'backup') AND NOT is_logical)
        AS following,
    count(*) FILTER (WHERE state = 'startup' AND NOT is_logical) AS stalled,
    count(*) FILTER (WHERE is_logical AND coalesce(sync_state IN ('sync', 'quorum'),
        ARRAY['*', nullif(lower(application_name), '')] && regexp_split_to_array(
            lower(current_setting('synchronous_standby_names')), '[ ,()"]+'))) AS subscribers,
    count(*) FILTER (WHERE coalesce(sync_state, '') <> 'async'
        AND coalesce(state, '') <> 'startup') AS confirming
FROM pg_stat_replication AS sender,
    -- Only logical replication connects to a database.
    LATERAL (SELECT datid IS NOT NULL AS is_logical FROM pg_stat_get_activity(sender.pid)) AS kind
