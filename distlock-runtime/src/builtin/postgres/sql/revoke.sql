-- Revokes the holders of the key $1 that have the tokens $2, and returns the revoked tokens. The
-- stored tokens get the suffix `.revoked`. So no version of distlock renews them, and all versions
-- treat them as holders until they expire.
--
-- A share gets a new row, because an open transaction may keep the old row's primary key from being
-- changed. A share that is being renewed is skipped, since a renewal of several shares could
-- otherwise deadlock with this statement.
WITH exclusive AS (
    UPDATE public.distlock_locks SET token = token || '.revoked'
    WHERE key = $1 AND token = ANY ($2) AND expires > clock_timestamp()
    RETURNING left(token, -8) AS token
), shares AS (
    SELECT * FROM public.distlock_callers c
    WHERE c.key = $1 AND c.token = ANY ($2) AND c.state = 'holds' AND c.expires > clock_timestamp()
        -- Lock the key's row, as a release does.
        AND EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = $1 FOR NO KEY UPDATE)
    FOR NO KEY UPDATE OF c SKIP LOCKED
), ended AS (
    UPDATE public.distlock_callers c SET expires = '-infinity' FROM shares s
    WHERE c.key = s.key AND c.token = s.token
), marked AS (
    INSERT INTO public.distlock_callers AS c
        SELECT key, token || '.revoked', owner, mode, state, place, expires FROM shares
    ON CONFLICT (key, token) DO UPDATE SET expires = greatest(c.expires, excluded.expires)
)
SELECT token FROM exclusive UNION ALL SELECT token FROM shares
