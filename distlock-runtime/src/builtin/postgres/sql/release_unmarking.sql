-- Releases each member's lock and saves its result. If the result was saved, also deletes the
-- member's mark.
WITH released AS (SELECT <release> AS held, mark_key, ordinality FROM (<members>) <alias>), unmarked AS (
    DELETE FROM public.distlock_results WHERE key = ANY (ARRAY(SELECT mark_key FROM released WHERE held))
)
SELECT held, ordinality FROM released
