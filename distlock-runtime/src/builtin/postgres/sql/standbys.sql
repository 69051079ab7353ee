-- Counts the standbys that a commit waits for, and the standbys that are connected:
--
-- - `following`: those that receive the log. Backups and logical subscribers can't be promoted.
-- - `stalled`: those that haven't started to stream, for example because they have diverged
-- - `confirming`: those that `synchronous_standby_names` includes
--
-- `state` and `sync_state` are NULL unless the user has `pg_read_all_stats`. In that case, we
-- assume that every standby works.
SELECT CASE
        WHEN current_setting('synchronous_standby_names') = ''
            OR current_setting('synchronous_commit') IN ('off', 'local') THEN 0
        ELSE coalesce(substring(lower(current_setting('synchronous_standby_names'))
            FROM '^ *(?:any|first)? *([0-9]+) *[(]')::bigint, 1)
    END AS awaited,
    count(*) FILTER (WHERE coalesce(state, '') NOT IN ('startup', 'backup') AND NOT EXISTS (
        SELECT FROM pg_get_replication_slots() WHERE active_pid = pid AND slot_type = 'logical'
    )) AS following,
    count(*) FILTER (WHERE state = 'startup') AS stalled,
    count(*) FILTER (WHERE coalesce(sync_state, '') <> 'async'
        AND coalesce(state, '') <> 'startup') AS confirming
FROM pg_stat_replication
