-- The members of a batch as a table, from the JSON array $1. `<columns>` stands for their fields.
--
-- They are sorted by key to prevent deadlocks: `distlock_lock_rows` locks rows in that order, too.
SELECT * FROM ROWS FROM (json_to_recordset($1::json) AS (<columns>)) WITH ORDINALITY member
ORDER BY 1, ordinality
