-- The members of a batch, from the JSON list $1. `<columns>` stands for their parameters.
--
-- They are sorted by key, as `distlock_lock_rows` takes its rows, against deadlocks. A batch that waits for a row for longer than
-- the `lock_timeout` fails, and its members are sent one by one.
SELECT * FROM ROWS FROM (json_to_recordset($1::json) AS (<columns>)) WITH ORDINALITY member
WHERE (SELECT set_config('lock_timeout', '100ms', true)) IS NOT NULL
ORDER BY 1, ordinality
