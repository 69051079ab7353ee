-- Returns what a new connection needs to know of its session.
SELECT pg_backend_pid(), current_setting('transaction_read_only')::bool, current_setting('default_transaction_isolation'),
    current_setting('server_encoding'), date_part('epoch', current_setting('statement_timeout')::interval),
    (SELECT (date_part('epoch', backend_start) * 1e6)::bigint FROM pg_stat_get_activity(pg_backend_pid()))
