-- Releases each member's lock and saves its result. If the result was saved, also deletes the
-- member's mark.
--
-- A late copy of this request also finds its result saved, but the key may have another mark by
-- then. For this reason, we compare the mark's text, which is unique.
WITH released AS (
    SELECT <release> AS held, mark_key, mark, ordinality FROM (<members>) <alias>
), unmarked AS (
    DELETE FROM public.distlock_results WHERE key = ANY (ARRAY(SELECT mark_key FROM released WHERE held))
        AND result = ANY (ARRAY(SELECT mark FROM released WHERE held))
    RETURNING result
)
SELECT held, ordinality, mark = ANY (ARRAY(TABLE unmarked)) AS is_unmarked FROM released
