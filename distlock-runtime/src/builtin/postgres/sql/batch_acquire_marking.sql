-- Replaces `<select>` in `batch_acquire.sql` for calls with `at_most_once`, and writes each
-- member's mark in the same way as `acquire_marking.sql`. The leading comma continues the `WITH`
-- clause of `batch_acquire.sql`.
--
-- Two members can be granted the same key, if the first one's lease ends while the statement runs.
-- Only one of their marks is written, so we recognize a mark by its text, which is unique.
, marked AS (
    INSERT INTO public.distlock_results
        SELECT mark_key, mark, clock_timestamp() + keep * interval '1 ms' FROM members m
        WHERE ordinality = ANY (ARRAY(SELECT ordinality FROM answers WHERE fence IS NOT NULL))
            AND (SELECT l.expires > clock_timestamp() FROM public.distlock_locks l WHERE l.key = m.mark_key) IS NOT TRUE
        ON CONFLICT (key) DO NOTHING RETURNING result
)
SELECT fence, <result>, ordinality, fence IS NOT NULL AND ordinality = ANY (ARRAY(
    SELECT ordinality FROM members WHERE mark = ANY (ARRAY(TABLE marked))
)) AS is_marked, <with_flush> FROM answers
