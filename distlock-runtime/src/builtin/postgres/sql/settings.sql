-- Returns the server settings that determine whether locks survive a crash or a failover, along
-- with the server's version and whether autovacuum is enabled.
SELECT current_setting('server_version') AS version,
    current_setting('server_version_num')::int AS version_number,
    current_setting('fsync')::bool AS fsync,
    current_setting('synchronous_commit') AS synchronous_commit,
    current_setting('synchronous_standby_names') <> '' AS has_synchronous_standbys,
    (SELECT count(*) FROM pg_stat_replication) AS replicas,
    current_setting('autovacuum')::bool AND current_setting('track_counts')::bool AS autovacuum
