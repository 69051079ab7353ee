-- Returns the row-level security policies that our database user is missing on the tables in schema
-- $1.
SELECT string_agg('a row-level security policy for ' || command || ' on ' || name, ', ') AS missing
FROM (VALUES ('SELECT', 'r'), ('INSERT', 'a'), ('UPDATE', 'w'), ('DELETE', 'd')) commands (command, code),
    unnest('{distlock_locks,distlock_callers,distlock_results}'::text[]) name,
    to_regclass(quote_ident($1) || '.' || name) relation
WHERE row_security_active(relation) AND NOT EXISTS (
    SELECT FROM pg_policy p, unnest(p.polroles) role
    WHERE p.polrelid = relation AND p.polpermissive AND p.polcmd::text IN ('*', code)
        AND CASE WHEN role = 0 THEN true ELSE pg_has_role(role, 'USAGE') END)
