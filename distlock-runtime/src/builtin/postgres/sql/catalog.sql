-- Lists distlock's database objects in schema $1. Returns each object's `kind` and `name`, and a
-- `detail` whose meaning depends on the kind.
WITH schema AS (SELECT oid FROM pg_namespace WHERE nspname = $1),
    tables AS (SELECT c.oid, c.relname::text AS name FROM pg_class c
        JOIN schema s ON s.oid = c.relnamespace
        WHERE c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results'))
SELECT 'schema' AS kind, '' AS name, '' AS detail FROM schema
UNION ALL SELECT 'table', name, coalesce(obj_description(oid, 'pg_class'), '') FROM tables
UNION ALL SELECT 'column', t.name || '.' || a.attname,
    replace(format_type(a.atttypid, a.atttypmod), 'timestamp with time zone', 'timestamptz')
    FROM tables t JOIN pg_attribute a ON a.attrelid = t.oid AND NOT a.attisdropped
UNION ALL SELECT 'required', t.name, quote_ident(a.attname) FROM tables t
    JOIN pg_attribute a ON a.attrelid = t.oid
    WHERE a.attnum > 0 AND a.attnotnull AND NOT a.atthasdef AND a.attidentity = ''
        AND NOT a.attisdropped
UNION ALL SELECT 'unique', t.name, pg_get_indexdef(i.indexrelid) FROM tables t
    JOIN pg_index i ON i.indrelid = t.oid
    WHERE i.indisunique AND i.indisvalid AND i.indpred IS NULL
UNION ALL SELECT 'public grant', '', role FROM (<public_grants>) grants
UNION ALL SELECT 'function', p.proname::text, p.prosrc FROM pg_proc p
    JOIN schema s ON s.oid = p.pronamespace
    WHERE starts_with(p.proname, 'distlock_')
