-- Returns a cursor for `clean_locks.sql` at a random lock from a sample of about eight pages, or no
-- row. $1 is the quoted name of the table.
SELECT json_build_array(key)::text FROM public.distlock_locks
    TABLESAMPLE SYSTEM (least(100, 100.0 * 8 * 8192 / (pg_relation_size($1::regclass) + 1)))
ORDER BY random() LIMIT 1
