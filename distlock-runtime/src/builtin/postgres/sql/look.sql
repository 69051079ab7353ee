-- Returns what a new connection needs to know of its session.
--
-- The last column is the schema that the search path prefers to `public`, if there is one. That is
-- the first schema that exists, or else the path's first entry, whose schema may be created later.
-- `$user` is only taken as the first entry if it is the only one. The system's schemas are ignored.
SELECT pg_backend_pid(), current_setting('transaction_read_only')::bool, current_setting('default_transaction_isolation'),
    current_setting('server_encoding'), date_part('epoch', current_setting('statement_timeout')::interval),
    (SELECT (date_part('epoch', backend_start) * 1e6)::bigint FROM pg_stat_get_activity(pg_backend_pid())),
    coalesce(
        nullif((SELECT name::text FROM unnest(current_schemas(false)) name WHERE name !~ '^pg_' LIMIT 1), 'public'),
        nullif((
            SELECT CASE name WHEN '$user' THEN current_user::text ELSE name END
            FROM regexp_matches(current_setting('search_path'), '"((?:[^"]|"")*)"|([^,[:space:]]+)', 'g')
                    WITH ORDINALITY entries (entry, place),
                coalesce(replace(entry[1], '""', '"'), lower(entry[2])) name
            WHERE name !~ '^(pg_|$)' ORDER BY name = '$user', place LIMIT 1
        ), 'public'))
