-- Checks whether the data in schema $1 is exposed to anonymous users or to a crash. Returns:
--
-- - `roles`: the roles that let anonymous users read or change results. Supabase and PostgREST use
--   `anon`, `authenticated` and `web_anon`.
-- - `unlogged`: the unlogged tables, which a crash would empty
-- - `is_subscribed`: whether logical replication writes to the tables
-- - `has_tables`: whether the schema has the table of locks
SELECT (
    SELECT string_agg(role, ', ' ORDER BY role)
    FROM (SELECT 'public' UNION SELECT rolname::text FROM pg_roles
        WHERE rolname IN ('anon', 'authenticated', 'web_anon')) roles (role),
        pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = 'distlock_results' AND NOT c.relrowsecurity
        AND has_schema_privilege(role, n.oid, 'USAGE')
        AND has_table_privilege(role, c.oid, 'SELECT, INSERT, UPDATE, DELETE')
) AS roles, (
    SELECT string_agg(c.relname::text, ', ' ORDER BY c.relname) FROM pg_class c
        JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results')
        AND c.relpersistence = 'u'
) AS unlogged, EXISTS (
    SELECT FROM pg_subscription_rel s JOIN pg_class c ON c.oid = s.srrelid
        JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results')
) AS is_subscribed, EXISTS (
    SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = 'distlock_locks'
) AS has_tables
