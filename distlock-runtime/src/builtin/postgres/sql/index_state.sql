/*NO LOAD BALANCE*/
-- The hint above stops Pgpool-II from sending this statement to a standby.
--
-- Returns whether index $2 on table $1 is valid, whether our database user may build the index, and
-- the table's size. Both parameters are quoted names.
--
-- An index is also invalid while an operator is still building it, and we must not rebuild it
-- during that time. `pg_stat_progress_create_index` doesn't show which table another user is
-- indexing, so we find the table through `pg_locks`.
SELECT (SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($2) AND indrelid = t.oid) AS is_valid,
    pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE') AND NOT EXISTS (
        SELECT FROM pg_stat_progress_create_index JOIN pg_locks USING (pid) WHERE relation = t.oid
    ) AS may_build,
    pg_relation_size(oid) AS bytes
FROM pg_class t WHERE oid = to_regclass($1)
