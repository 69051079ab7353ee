-- Lists the grants on distlock's tables in `<schema>` that `migrate` revokes, as `relation` and
-- `role`.
--
-- Supabase and PostgREST use `anon`, `authenticated` and `web_anon` for requests from the internet,
-- and their default privileges cover every new table. An application may depend on a grant to
-- `PUBLIC`, so that grant is revoked only from new tables. They are new if the table of locks has
-- neither a version nor any data.
--
-- A table with row-level security is left alone, because its policies decide who has access.
SELECT DISTINCT c.oid::regclass::text AS relation,
    CASE WHEN g.grantee = 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END AS role
FROM pg_namespace n
    JOIN pg_class c ON c.relnamespace = n.oid
    LEFT JOIN pg_class l ON l.relnamespace = n.oid AND l.relname = 'distlock_locks',
    aclexplode(c.relacl) g
WHERE n.nspname = <schema>
    AND c.relname IN ('distlock_locks', 'distlock_callers', 'distlock_results')
    AND NOT c.relrowsecurity
    AND pg_has_role(c.relowner, 'USAGE') AND g.grantor = c.relowner AND g.grantee <> c.relowner
    AND CASE WHEN g.grantee = 0
        THEN obj_description(l.oid, 'pg_class') IS NULL AND pg_relation_size(l.oid) = 0
        ELSE g.grantee::regrole::text IN ('anon', 'authenticated', 'web_anon') END
