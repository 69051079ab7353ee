-- Revokes the holders of key $1 whose tokens are in $2, and returns the revoked tokens.
--
-- Revoking appends `.revoked` to the stored token. This works with every version of distlock:
-- renewals fail because the token no longer matches, but the lock is still treated as held until it
-- expires.
--
-- For a reader or permit holder, we insert a new row instead of changing the token. The token is
-- part of the row's primary key, so an open transaction could block the change. We skip any such
-- holder that is being renewed, because this statement could otherwise deadlock with a renewal of
-- several holders.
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
