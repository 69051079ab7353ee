-- Adds up the process IDs of a writable server's WAL senders, or of any other's WAL receiver.
SELECT CASE WHEN current_setting('transaction_read_only')::bool
    THEN (SELECT sum(pid) FROM pg_stat_wal_receiver)
    ELSE (SELECT sum(pid) FROM pg_stat_replication) END
