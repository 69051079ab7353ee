-- Replaces `<select>` in `batch_acquire.sql` for calls with `at_most_once`, and writes each
-- member's mark in the same way as `acquire_marking.sql`. The leading comma continues the `WITH`
-- clause of `batch_acquire.sql`.
, marked AS (
    INSERT INTO public.distlock_results
        SELECT mark_key, mark, clock_timestamp() + keep * interval '1 ms' FROM members m
        WHERE ordinality = ANY (ARRAY(SELECT ordinality FROM answers WHERE fence IS NOT NULL))
            AND (SELECT l.expires > clock_timestamp() FROM public.distlock_locks l WHERE l.key = m.mark_key) IS NOT TRUE
        ON CONFLICT (key) DO NOTHING RETURNING key
)
SELECT fence, <result>, ordinality, fence IS NOT NULL AND ordinality = ANY (ARRAY(
    SELECT ordinality FROM members WHERE mark_key = ANY (ARRAY(TABLE marked))
)) AS is_marked FROM answers
