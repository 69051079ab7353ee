-- Releases each member, and saves its result. Deletes the marks of those whose result is
-- saved.
WITH released AS (SELECT <release> AS held, mark_key, ordinality FROM (<members>) <alias>), unmarked AS (
    DELETE FROM public.distlock_results WHERE key = ANY (ARRAY(SELECT mark_key FROM released WHERE held))
)
SELECT held, ordinality FROM released
