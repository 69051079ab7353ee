-- Returns whether the server is read-only, and when it started, in microseconds since 1970.
SELECT current_setting('transaction_read_only')::bool,
    (date_part('epoch', pg_postmaster_start_time()) * 1e6)::bigint
