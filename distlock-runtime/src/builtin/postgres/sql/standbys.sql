-- Counts the standbys that a commit waits for (`awaited`). A mark may wait for more of them, because
-- it raises `synchronous_commit` from `off`. Also counts the standbys that are connected:
--
-- - `following`: those that receive the log and can be promoted
-- - `stalled`: those that haven't started to stream, for example because they have diverged
-- - `confirming`: the receivers of any kind that `synchronous_standby_names` includes
-- - `substitutes`: the logical subscribers and backup tools that can confirm a commit in place of a
--   standby
--
-- `state`, `sync_state` and `replay_lsn` are NULL unless the user has `pg_read_all_stats`. In that
-- case, we assume that every standby works, and recognize a backup tool or a synchronous substitute
-- by its name.
WITH setting (level, named) AS (
    SELECT current_setting('synchronous_commit'), CASE
        WHEN current_setting('synchronous_standby_names') = '' THEN 0
        ELSE coalesce(substring(lower(current_setting('synchronous_standby_names'))
            FROM '^ *(?:any|first)? *([0-9]+) *[(]')::bigint, 1)
    END
)
SELECT (SELECT CASE WHEN level IN ('off', 'local') THEN 0 ELSE named END FROM setting) AS awaited,
    (SELECT CASE WHEN level = 'local' THEN 0 ELSE named END FROM setting) AS awaited_by_marks,
    count(*) FILTER (WHERE is_standby AND coalesce(state, '') <> 'startup') AS following,
    count(*) FILTER (WHERE is_standby AND state = 'startup') AS stalled,
    count(*) FILTER (WHERE NOT is_standby AND coalesce(sync_state IN ('sync', 'quorum'),
        ARRAY['*', nullif(lower(application_name), '')] && regexp_split_to_array(
            lower(current_setting('synchronous_standby_names')), '[ ,()"]+'))) AS substitutes,
    count(*) FILTER (WHERE coalesce(sync_state, '') <> 'async'
        AND coalesce(state, '') <> 'startup') AS confirming
FROM pg_stat_replication AS sender,
    LATERAL (
        -- Only logical replication connects to a database.
        SELECT datid IS NULL
            AND coalesce(sender.state, '') <> 'backup'
            -- A backup tool stores the log, but never replays it.
            AND (sender.write_lsn IS NULL OR sender.replay_lsn IS NOT NULL)
            AND coalesce(sender.application_name, '') NOT IN
                ('pg_receivewal', 'pg_basebackup', 'barman_receive_wal', 'barman_streaming_backup')
            AS is_standby
        FROM pg_stat_get_activity(sender.pid)
    ) AS kind
