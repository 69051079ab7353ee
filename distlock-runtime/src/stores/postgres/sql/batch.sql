-- The members of a batch, from the JSON list $1. `<columns>` stands for their parameters.
--
-- They are sorted by key, as `distlock_lock_rows` takes its rows, against deadlocks. A batch that waits for a row for longer than
-- the `lock_timeout` $2 fails, and is split.
SELECT * FROM ROWS FROM (json_to_recordset($1::json) AS (<columns>)) WITH ORDINALITY member
WHERE (SELECT set_config('lock_timeout', $2, true)) IS NOT NULL
ORDER BY 1, ordinality
