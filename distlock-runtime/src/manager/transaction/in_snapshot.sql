-- Calls `distlock_hold` or `distlock_save` with $1, unless the transaction's snapshot hides a lock.
--
-- Above `READ COMMITTED`, a snapshot that is older than a lock lacks its token. The function would
-- report such a lock as lost. Plain SQL can't raise an error, so this lets `distlock_hold` fail for a
-- key that names the isolation level. The functions stay as they are, and need no migration.
--
-- The statement is planned for each call, so it looks up only one row. `<newest>` is the path to the
-- lock that was acquired last: a snapshot that shows it also shows the others. `<table>` is the table
-- for its mode. A revoked token has a suffix.
SELECT CASE WHEN current_setting('transaction_isolation') IN ('repeatable read', 'serializable')
    AND NOT EXISTS (SELECT FROM public.distlock_<table>
        WHERE key = $1::text::jsonb #>> '{<newest>,0}'
            AND starts_with(token, $1::text::jsonb #>> '{<newest>,1}'))
    THEN public.distlock_hold(
        format('[["invisible under %s", ""]]', upper(current_setting('transaction_isolation'))))
    ELSE public.distlock_<function>($1)
END
