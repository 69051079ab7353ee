-- Turns the JSON array $1 into a table with one row for each member (request) of a batch.
-- `<columns>` is replaced with the members' fields.
--
-- The members are sorted by key, so that a batch locks rows in the same order as
-- `distlock_lock_rows`. This prevents deadlocks.
SELECT * FROM ROWS FROM (json_to_recordset($1::json) AS (<columns>)) WITH ORDINALITY member
ORDER BY 1, ordinality
