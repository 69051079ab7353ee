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
) AS unlogged, (
    -- The privileges that our user lacks although it may acquire a lock. Without them, a call could
    -- run and then fail to save its result.
    SELECT string_agg(privilege, ', ') FILTER (WHERE NOT is_granted)
    FROM (
        SELECT privilege || ' on ' || c.relname, has_table_privilege(c.oid, privilege)
        FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) privilege, pg_class c
            JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = $1 AND c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results')
        UNION ALL
        SELECT 'a row-level security policy for ' || command || ' on ' || c.relname, EXISTS (
            SELECT FROM pg_policy p, unnest(p.polroles) role
            WHERE p.polrelid = c.oid AND p.polpermissive AND p.polcmd::text IN ('*', code)
                AND CASE WHEN role = 0 THEN true ELSE pg_has_role(role, 'USAGE') END)
        FROM (VALUES ('SELECT', 'r'), ('INSERT', 'a'), ('UPDATE', 'w'), ('DELETE', 'd')) commands (command, code),
            pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = $1 AND c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results')
            AND c.relrowsecurity AND row_security_active(c.oid)
        UNION ALL
        SELECT 'EXECUTE on ' || p.proname, has_function_privilege(p.oid, 'EXECUTE')
        FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace
        WHERE n.nspname = $1 AND p.proname IN ('distlock_renew', 'distlock_is_held', 'distlock_lock_rows',
            'distlock_release', 'distlock_grant', 'distlock_remove_ended', 'distlock_notify',
            'distlock_save_result', 'distlock_renew_saving')
    ) needs (privilege, is_granted)
    HAVING bool_or(privilege = 'INSERT on distlock_locks' AND is_granted)
) AS missing
