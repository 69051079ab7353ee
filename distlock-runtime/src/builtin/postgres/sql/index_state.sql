/*NO LOAD BALANCE*/
-- The first line keeps Pgpool-II from sending this to a standby.
--
-- Returns whether the index $2 of the table $1 is valid, whether our user may build it, and the
-- table's size. Both names are quoted.
--
-- An index is also invalid while an operator builds it, and must not be rebuilt then. Other users'
-- builds don't show their table, but their locks do.
SELECT (SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($2) AND indrelid = t.oid) AS is_valid,
    pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'CREATE') AND NOT EXISTS (
        SELECT FROM pg_stat_progress_create_index JOIN pg_locks USING (pid) WHERE relation = t.oid
    ) AS may_build,
    pg_relation_size(oid) AS bytes
FROM pg_class t WHERE oid = to_regclass($1)
