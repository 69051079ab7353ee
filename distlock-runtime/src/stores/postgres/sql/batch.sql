-- The members of a batch, from the JSON list $1. `<columns>` stands for their parameters.
--
-- They are sorted by key, as `distlock_lock_rows` takes its rows, against deadlocks.
SELECT * FROM ROWS FROM (json_to_recordset($1::json) AS (<columns>)) WITH ORDINALITY member
ORDER BY 1, ordinality
