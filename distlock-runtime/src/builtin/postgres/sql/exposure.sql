-- Returns the first schema of the `search_path`, and the `roles` of anonymous users that can read
-- or change the results in the schema $1. `anon`, `authenticated` and `web_anon` are the roles of
-- Supabase and PostgREST. `unlogged` names the tables that a crash empties.
SELECT coalesce(current_schema()::text, current_setting('search_path')) AS search_path, (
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
) AS unlogged
