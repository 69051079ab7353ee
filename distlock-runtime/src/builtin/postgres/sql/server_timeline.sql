-- Returns the timeline of a primary, which is the first eight hexadecimal digits of the name of its
-- current WAL file. The control file would be simpler to read, but it lags behind a promotion.
SELECT CASE WHEN NOT pg_is_in_recovery()
    THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END
