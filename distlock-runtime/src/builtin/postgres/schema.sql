-- What distlock keeps in PostgreSQL. The lock manager creates it with `migrate`, or you run this file yourself.
-- All times are those of the server. Modes are numbers: 0 is exclusive, -1 is a reader, and n is one of n permits.
--
-- The functions that clients call have two settings. With `force_generic_plan`, a session plans each query once, since planning it takes
-- as long as running it. With `enable_seqscan = off`, such a plan finds rows by index, so that it stays quick when a table grows.
-- Some also turn off bitmap scans, which read all of a key's index entries even if the first one is enough.
--
-- A key with at least 32 readers or permit holders has a tally, so that a request doesn't have to read them all. The tally is stored in
-- `distlock_locks.owner`, as four numbers: an upper bound on the holders, their lowest mode, the second in which the first lease was
-- last known to expire, and the row's `fence`. Every grant changes `fence`, so a grant that doesn't update the tally invalidates it. A
-- holder may disappear without being subtracted, so the tally can prove that a permit is free, but never that all permits are taken.
--
-- Only waiters and reservations have a `place` above 0. Queries for them say so, and look at readers and other callers separately
-- (`least(mode, 0)`), because that lets them use the optional index `distlock_callers_queued`.

-- A row for each key. It stays after the release, so that the next fencing token is higher.
CREATE TABLE IF NOT EXISTS public.distlock_locks (
    key text PRIMARY KEY,
    -- The last holder of the exclusive lock. The lock is held until `expires`.
    token text NOT NULL DEFAULT '',
    owner text NOT NULL DEFAULT '',
    expires timestamptz NOT NULL DEFAULT '-infinity',
    -- Whether `distlock_callers` may have rows for this key.
    has_callers boolean NOT NULL DEFAULT false,
    fence bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 70);

-- Those who share a lock, those who wait for one, and those who have left while a request of theirs was on its way. A caller that tries
-- again after a pause reserves a lock that others share, since these may come and go without end.
CREATE TABLE IF NOT EXISTS public.distlock_callers (
    key text NOT NULL,
    token text NOT NULL,
    owner text NOT NULL,
    mode integer NOT NULL,
    -- `holds`, `waits`, `left` or `reserves`.
    state text NOT NULL,
    -- Its place in the queue. For a reservation, how many milliseconds before its end others may get the lock again.
    place bigint NOT NULL,
    expires timestamptz NOT NULL,
    PRIMARY KEY (key, token)
) WITH (fillfactor = 70);

-- The results of idempotent calls.
CREATE TABLE IF NOT EXISTS public.distlock_results (
    key text PRIMARY KEY,
    result text NOT NULL,
    expires timestamptz NOT NULL,
    -- This index finds expired results. It's a constraint, because a repeated `CREATE INDEX IF NOT EXISTS` would wait for open transactions.
    UNIQUE (expires, key)
);

-- The next fencing token after `last`. It is at least the time in microseconds, so tokens also rise where rows were deleted.
CREATE OR REPLACE FUNCTION public.distlock_fence(last bigint) RETURNS bigint LANGUAGE sql AS $$
    SELECT greatest(last + 16, (date_part('epoch', clock_timestamp()) * 1e6)::bigint)
$$;

-- Acquires an exclusive lock that is free or ours already, and that nobody waits for. Returns its fencing token, or the saved result of
-- an idempotent call. If both are null, call `distlock_acquire_or_queue`.
CREATE OR REPLACE FUNCTION public.distlock_acquire_free(
    lock_key text, lock_token text, lock_owner text, ttl bigint, idempotent boolean,
    OUT fence bigint, OUT result text
) LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    -- This look changes nothing, so a repeated call doesn't wait for the disk.
    IF idempotent THEN
        SELECT r.result INTO result FROM public.distlock_results r
            WHERE r.key = lock_key AND r.expires > clock_timestamp();
        IF FOUND THEN RETURN; END IF;
    END IF;
    -- A row that is skipped is being changed, or a transaction holds on to it.
    SELECT public.distlock_fence(l.fence) INTO fence FROM public.distlock_locks l
        WHERE l.key = lock_key AND (l.expires <= clock_timestamp() OR l.token = lock_token) AND NOT l.has_callers
        FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        INSERT INTO public.distlock_locks AS l (key, token, owner, expires, fence)
            VALUES (lock_key, lock_token, lock_owner, clock_timestamp() + ttl * interval '1 ms', public.distlock_fence(0))
            ON CONFLICT DO NOTHING RETURNING l.fence INTO fence;
        RETURN;
    END IF;
    -- The last holder may have saved its result since the first look.
    IF idempotent THEN
        SELECT r.result INTO result FROM public.distlock_results r
            WHERE r.key = lock_key AND r.expires > clock_timestamp();
        IF FOUND THEN
            fence := NULL;
            RETURN;
        END IF;
    END IF;
    UPDATE public.distlock_locks l
        SET token = lock_token, owner = lock_owner, expires = clock_timestamp() + ttl * interval '1 ms',
            fence = distlock_acquire_free.fence
        WHERE l.key = lock_key;
END $$;

-- The saved result of a key, if there is one.
CREATE OR REPLACE FUNCTION public.distlock_result(lock_key text) RETURNS text
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN (SELECT r.result FROM public.distlock_results r WHERE r.key = lock_key AND r.expires > clock_timestamp());
END $$;

-- Keeps others from changing what is known of these keys, until this transaction ends. All callers take the rows in one order.
CREATE OR REPLACE FUNCTION public.distlock_lock_rows(keys text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    lock_key text;
BEGIN
    FOR lock_key IN SELECT k FROM unnest(keys) k ORDER BY k LOOP
        LOOP
            PERFORM FROM public.distlock_locks l WHERE l.key = lock_key FOR NO KEY UPDATE;
            EXIT WHEN FOUND;
            INSERT INTO public.distlock_locks (key) VALUES (lock_key) ON CONFLICT DO NOTHING;
            EXIT WHEN FOUND;
        END LOOP;
    END LOOP;
END $$;

-- Who keeps a caller from a lock, if somebody does: its holders, a reservation, or the first in the queue. `others_share` says whether the
-- holders share the lock in another mode, and `is_reserved` whether the lock is reserved for the mode of this caller.
CREATE OR REPLACE FUNCTION public.distlock_refusal(
    lock_key text, lock_token text, lock_mode integer,
    OUT holder text, OUT until timestamptz, OUT others_share boolean, OUT is_reserved boolean
) LANGUAGE plpgsql SET enable_bitmapscan = off AS $$
DECLARE
    lock public.distlock_locks;
    reservation public.distlock_callers;
    first public.distlock_callers;
    own_state text;
    has_tally boolean;
    holders bigint;
    permits integer;
    earliest timestamptz;
    is_alike boolean;
    tally text;
    request jsonb;
    last_refusal jsonb;
BEGIN
    -- A holder may ask again.
    IF public.distlock_is_held(lock_key, lock_token) THEN RETURN; END IF;
    SELECT * INTO lock FROM public.distlock_locks l WHERE l.key = lock_key;
    IF lock.expires > clock_timestamp() THEN
        holder := lock.owner;
        until := lock.expires;
        RETURN;
    END IF;
    IF lock.token <> lock_token THEN
        -- `distlock_hold` locks the row `FOR KEY SHARE`. Only `FOR UPDATE` conflicts with that, so this finds no row while such a
        -- transaction is open. A later `distlock_hold` waits for us, and then sees the new holder.
        PERFORM FROM public.distlock_locks l WHERE l.key = lock_key FOR UPDATE SKIP LOCKED;
        IF NOT FOUND THEN
            holder := CASE lock.token WHEN '' THEN 'another caller' ELSE lock.owner END || ', whose transaction is still open';
            until := lock.expires;
            RETURN;
        END IF;
    END IF;
    IF NOT lock.has_callers THEN RETURN; END IF;

    has_tally := split_part(lock.owner, ' ', 4) = lock.fence::text;
    IF has_tally THEN
        holders := split_part(lock.owner, ' ', 1);
        permits := split_part(lock.owner, ' ', 2);
        is_alike := sign(permits) = sign(lock_mode);
        SELECT c.state INTO own_state FROM public.distlock_callers c WHERE c.key = lock_key AND c.token = lock_token;
    END IF;
    IF NOT is_alike AND own_state = 'waits' THEN
        -- Each release wakes this waiter, and one holder is enough to refuse it.
        SELECT format('%s and %s others', c.owner, holders - 1), c.expires, true INTO holder, until, others_share
            FROM public.distlock_callers c WHERE c.key = lock_key AND c.state = 'holds' AND c.expires > clock_timestamp()
            ORDER BY c.token LIMIT 1;
        IF FOUND THEN RETURN; END IF;
    END IF;
    IF is_alike AND coalesce(own_state, 'waits') = 'waits' THEN
        -- Expired holders can stay until they are in somebody's way, and expired waiters until they reach the front. The caller's own
        -- expired lease or tombstone can't stay, because joining the queue would extend it.
        DELETE FROM public.distlock_callers c WHERE c.ctid = ANY (ARRAY(
            SELECT e.ctid FROM public.distlock_callers e
                WHERE e.key = lock_key AND e.place > 0 AND e.expires <= clock_timestamp() AND EXISTS (
                    SELECT FROM (VALUES (-1), (0)) k (kind) WHERE clock_timestamp() >= (SELECT f.expires FROM public.distlock_callers f
                        WHERE f.key = lock_key AND f.place > 0 AND least(f.mode, 0) = k.kind ORDER BY f.place LIMIT 1))
                FOR UPDATE SKIP LOCKED));
    ELSE
        PERFORM public.distlock_remove_ended(lock_key);
    END IF;

    SELECT * INTO reservation FROM public.distlock_callers c
        WHERE c.key = lock_key AND c.token = '' AND c.state = 'reserves' AND c.expires > clock_timestamp() + c.place * interval '1 ms';
    is_reserved := sign(reservation.mode) = sign(lock_mode);
    IF NOT is_reserved AND lock_mode <> 0 THEN
        holder := 'another caller, which waits for it';
        until := reservation.expires - reservation.place * interval '1 ms';
    ELSE
        -- Readers pass each other, since they get the lock together. Whoever is kept out by a reservation doesn't keep out others.
        SELECT f.* INTO first FROM (VALUES (-1), (0)) k (kind), LATERAL (SELECT * FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.place > 0 AND least(c.mode, 0) = k.kind AND c.state = 'waits'
                AND (is_alike IS NOT TRUE OR c.expires > clock_timestamp())
                AND (c.mode = 0 OR coalesce(sign(c.mode) = sign(reservation.mode), true)) ORDER BY c.place LIMIT 1) f
            WHERE k.kind <> -1 OR lock_mode <> -1 ORDER BY f.place LIMIT 1;
        IF first.token <> lock_token AND NOT EXISTS (SELECT FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.token = lock_token AND c.state = 'waits' AND c.place < first.place) THEN
            holder := first.owner || ', which waits for it';
            until := first.expires;
        END IF;
    END IF;

    IF is_alike THEN
        IF holder IS NOT NULL OR lock_mode = -1 OR holders < least(permits, lock_mode) THEN RETURN; END IF;
        -- One count serves all members of a batch, because the key's row stays locked.
        request := jsonb_build_array(statement_timestamp(), lock_key, lock_mode);
        last_refusal := nullif(current_setting('distlock.last_refusal', true), '');
        IF last_refusal -> 0 = request AND last_refusal ->> 1 = lock.owner AND own_state IS DISTINCT FROM 'holds'
            AND (last_refusal ->> 3)::timestamptz > clock_timestamp() THEN
            holder := last_refusal ->> 2;
            until := last_refusal ->> 3;
            RETURN;
        END IF;
        PERFORM public.distlock_remove_ended(lock_key);
    END IF;

    -- The caller's own row doesn't keep it out, but it belongs in the tally.
    SELECT count(*) FILTER (WHERE c.token <> lock_token), min(c.mode) FILTER (WHERE c.token <> lock_token),
           coalesce(bool_and(sign(c.mode) = sign(lock_mode)) FILTER (WHERE c.token <> lock_token), true), min(c.expires),
           CASE WHEN count(*) >= 32 THEN count(*) || ' ' || min(c.mode) END
        INTO holders, permits, is_alike, earliest, tally
        FROM public.distlock_callers c WHERE c.key = lock_key AND c.state = 'holds';
    IF has_tally OR tally IS NOT NULL THEN
        tally := tally || ' ' || CASE WHEN isfinite(earliest) THEN floor(date_part('epoch', earliest))::bigint ELSE 0 END;
        tally := coalesce(tally || ' ' || lock.fence, '');
        UPDATE public.distlock_locks l SET owner = tally WHERE l.key = lock_key AND l.token = '' AND l.owner <> tally;
    END IF;
    IF NOT is_alike OR holders >= least(permits, lock_mode) AND lock_mode > 0 THEN
        -- One permit is enough for the next caller. A writer needs all readers to leave.
        SELECT c.owner || CASE holders WHEN 1 THEN '' WHEN 2 THEN ' and 1 other' ELSE format(' and %s others', holders - 1) END,
               c.expires, NOT is_alike
            INTO holder, until, others_share
            FROM public.distlock_callers c WHERE c.key = lock_key AND c.state = 'holds' AND c.token <> lock_token
            ORDER BY CASE WHEN is_alike THEN c.expires END, c.expires DESC LIMIT 1;
        IF request IS NOT NULL THEN
            PERFORM set_config('distlock.last_refusal', jsonb_build_array(request, tally, holder, until)::text, true);
        END IF;
    END IF;
END $$;

-- Removes callers whose time is over, unless a transaction holds on to them.
CREATE OR REPLACE FUNCTION public.distlock_remove_ended(lock_key text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM public.distlock_callers c WHERE c.ctid = ANY (ARRAY(
        SELECT e.ctid FROM public.distlock_callers e
            WHERE e.key = lock_key AND e.expires <= clock_timestamp() FOR UPDATE SKIP LOCKED));
END $$;

-- Acquires all of several locks, or none. Returns one of three answers:
-- * `fence`, the fencing token of all these locks, and whether others wait (`contended`);
-- * `result`, the saved result of an idempotent call: `idempotent` has the keys to look for;
-- * `refused`, which lock somebody else has, with its `holder` and for how many milliseconds that will last (`remaining`).
--   If the caller waits, it keeps its place in the queue for `patience` milliseconds. Otherwise it tries again after a pause of at most
--   this time, or not at all if it's 0.
CREATE OR REPLACE FUNCTION public.distlock_acquire_or_queue(
    keys text[], tokens text[], lock_owner text, lock_mode integer, ttl bigint,
    idempotent text[], waits boolean, patience bigint,
    OUT fence bigint, OUT contended boolean, OUT result text,
    OUT refused integer, OUT holder text, OUT remaining bigint, OUT is_first boolean
) LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    refusal record;
    is_reserved boolean := false;
BEGIN
    PERFORM public.distlock_lock_rows(keys);
    FOR i IN 1 .. cardinality(keys) LOOP
        IF EXISTS (SELECT FROM public.distlock_callers c
            WHERE c.key = keys[i] AND c.token = tokens[i] AND c.state = 'left' AND c.expires > clock_timestamp()) THEN
            -- This request comes after the release. Nobody waits for its answer.
            refused := 1;
            holder := 'nobody';
            RETURN;
        END IF;
    END LOOP;
    FOR i IN 1 .. cardinality(keys) LOOP
        refusal := public.distlock_refusal(keys[i], tokens[i], lock_mode);
        IF refusal.holder IS NOT NULL THEN
            refused := i;
            holder := refusal.holder;
            remaining := CASE WHEN refusal.until > clock_timestamp()
                THEN ceil(extract(epoch FROM refusal.until - clock_timestamp()) * 1000) ELSE 0 END;
            EXIT;
        END IF;
        is_reserved := is_reserved OR coalesce(refusal.is_reserved, false);
    END LOOP;

    -- This look comes last. A transaction that has held on to a lock until now may have saved a result.
    SELECT r.result INTO result FROM public.distlock_results r
        WHERE r.key = ANY (idempotent) AND r.expires > clock_timestamp() LIMIT 1;
    IF result IS NULL AND refused IS NULL THEN
        SELECT public.distlock_fence(max(l.fence)) INTO fence FROM public.distlock_locks l WHERE l.key = ANY (keys);
        contended := public.distlock_grant(keys, tokens, lock_owner, lock_mode, ttl, fence);
        IF is_reserved THEN
            -- The reservation has been used.
            UPDATE public.distlock_callers c SET expires = least(c.expires, clock_timestamp() + c.place * interval '1 ms')
                WHERE c.key = ANY (keys) AND c.token = '' AND c.state = 'reserves' AND sign(c.mode) = sign(lock_mode);
        END IF;
        RETURN;
    END IF;
    -- A crash may lose a place in the queue. The caller then gets a new one when it asks again.
    PERFORM set_config('synchronous_commit', 'off', true);
    IF result IS NOT NULL THEN
        refused := NULL;
        DELETE FROM public.distlock_callers c
            WHERE c.key = ANY (keys) AND c.token = ANY (tokens) AND c.state = 'waits';
    ELSIF waits THEN
        INSERT INTO public.distlock_callers AS c
            SELECT asked.key, asked.token, lock_owner, lock_mode, 'waits',
                   (SELECT coalesce(max(o.place), 0) + 1 FROM (VALUES (-1), (0)) k (kind), LATERAL (
                       SELECT q.place FROM public.distlock_callers q
                           WHERE q.key = asked.key AND q.place > 0 AND least(q.mode, 0) = k.kind ORDER BY q.place DESC LIMIT 1) o),
                   clock_timestamp() + patience * interval '1 ms'
            FROM unnest(keys, tokens) AS asked (key, token)
            ON CONFLICT (key, token) DO UPDATE SET expires = excluded.expires;
        UPDATE public.distlock_locks l SET has_callers = true WHERE l.key = ANY (keys) AND NOT l.has_callers;
        -- The first caller asks again when the holder's lease ends. If an open transaction keeps the lock, `remaining` is 0, because its
        -- end isn't known.
        is_first := remaining > 0 AND tokens[1] = (SELECT f.token FROM (VALUES (-1), (0)) k (kind), LATERAL (
            SELECT c.token, c.place FROM public.distlock_callers c
                WHERE c.key = keys[1] AND c.place > 0 AND least(c.mode, 0) = k.kind AND c.state = 'waits' ORDER BY c.place LIMIT 1) f
            ORDER BY f.place LIMIT 1);
    ELSIF refusal.others_share AND patience > 0 THEN
        -- The lock is reserved until the next request, which needs some time. For `patience` after that, nobody can reserve it again, so
        -- the others get in.
        INSERT INTO public.distlock_callers
            SELECT k, '', '', lock_mode, 'reserves', patience, clock_timestamp() + (patience + 250 + patience) * interval '1 ms'
            FROM unnest(keys) k ON CONFLICT DO NOTHING;
        UPDATE public.distlock_locks l SET has_callers = true WHERE l.key = ANY (keys) AND NOT l.has_callers;
    END IF;
END $$;

-- Makes a caller the holder of locks that it may have. Returns whether others wait for one of them.
CREATE OR REPLACE FUNCTION public.distlock_grant(
    keys text[], tokens text[], lock_owner text, lock_mode integer, ttl bigint, new_fence bigint
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    until timestamptz := clock_timestamp() + ttl * interval '1 ms';
    lock_key text;
    tally bigint[];
BEGIN
    IF lock_mode = 0 THEN
        DELETE FROM public.distlock_callers c WHERE c.key = ANY (keys) AND c.token = ANY (tokens);
        UPDATE public.distlock_locks l
            SET token = tokens[array_position(keys, l.key)], owner = lock_owner, expires = until, fence = new_fence,
                has_callers = EXISTS (SELECT FROM public.distlock_callers c WHERE c.key = l.key)
            WHERE l.key = ANY (keys);
    ELSE
        INSERT INTO public.distlock_callers AS c
            SELECT asked.key, asked.token, lock_owner, lock_mode, 'holds', 0, until FROM unnest(keys, tokens) AS asked (key, token)
            ON CONFLICT (key, token) DO UPDATE SET mode = excluded.mode, state = 'holds', place = 0, expires = excluded.expires;
        FOREACH lock_key IN ARRAY keys LOOP
            -- If the clock is set back, the lease of the last exclusive holder must not begin again.
            UPDATE public.distlock_locks l SET token = '', expires = '-infinity', fence = new_fence, has_callers = true,
                    owner = CASE WHEN split_part(l.owner, ' ', 4) = l.fence::text THEN concat_ws(' ',
                        split_part(l.owner, ' ', 1)::bigint + 1,
                        CASE WHEN sign(split_part(l.owner, ' ', 2)::integer) = sign(lock_mode)
                            THEN least(split_part(l.owner, ' ', 2)::integer, lock_mode) ELSE lock_mode END,
                        least(split_part(l.owner, ' ', 3)::bigint, floor(date_part('epoch', until))::bigint),
                        new_fence) ELSE '' END
                WHERE l.key = lock_key RETURNING string_to_array(l.owner, ' ')::bigint[] INTO tally;
            -- There may be another permit, so each caller wakes the next one. If the tally is full, the next caller would only count the
            -- holders. It then needs waking only to learn of a lease that may expire before its next heartbeat.
            CONTINUE WHEN lock_mode = -1 OR tally[1] >= lock_mode AND tally[3] > date_part('epoch', clock_timestamp()) + 1;
            PERFORM public.distlock_notify(lock_key, false);
        END LOOP;
    END IF;
    RETURN EXISTS (SELECT FROM public.distlock_callers c WHERE c.key = ANY (keys) AND c.place > 0 AND c.state = 'waits');
END $$;

-- Wakes the first caller in the queue, who may get the lock now. If that's a reader, all readers may get it together. If there is a
-- result, all callers may want it.
CREATE OR REPLACE FUNCTION public.distlock_notify(lock_key text, has_result boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    first record;
BEGIN
    -- Usually nobody waits.
    PERFORM FROM public.distlock_callers c WHERE c.key = lock_key AND c.place > 0 ORDER BY least(c.mode, 0), c.place LIMIT 1;
    IF NOT FOUND THEN RETURN; END IF;

    SELECT k.kind, f.place INTO first FROM (VALUES (-1), (0)) k (kind), LATERAL (SELECT c.place FROM public.distlock_callers c
        WHERE c.key = lock_key AND c.place > 0 AND least(c.mode, 0) = k.kind AND c.state = 'waits' AND c.expires > clock_timestamp()
        ORDER BY c.place LIMIT 1) f ORDER BY f.place LIMIT 1;
    IF has_result THEN
        PERFORM pg_notify('distlock', c.token) FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.place > 0 AND c.state = 'waits';
    ELSIF first.kind = -1 THEN
        PERFORM pg_notify('distlock', c.token) FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.place > 0 AND least(c.mode, 0) = -1 AND c.state = 'waits';
    ELSE
        PERFORM pg_notify('distlock', c.token) FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.place > 0 AND least(c.mode, 0) = 0 AND c.place = first.place AND c.state = 'waits';
    END IF;
END $$;

-- Whether a caller holds a lock.
CREATE OR REPLACE FUNCTION public.distlock_is_held(lock_key text, lock_token text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN EXISTS (SELECT FROM public.distlock_locks l
            WHERE l.key = lock_key AND l.token = lock_token AND l.expires > clock_timestamp())
        OR EXISTS (SELECT FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.token = lock_token AND c.state = 'holds' AND c.expires > clock_timestamp());
END $$;

-- Starts the leases again of those locks that are held. Returns their indexes in the lists. `shared` says whether some of them
-- aren't exclusive. The rows are taken in the same order as by `distlock_lock_rows`.
CREATE OR REPLACE FUNCTION public.distlock_renew(keys text[], tokens text[], ttls bigint[], shared boolean)
RETURNS SETOF bigint LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    asked record;
BEGIN
    FOR asked IN SELECT * FROM unnest(keys, tokens, ttls) WITH ORDINALITY a (key, token, ttl, index) ORDER BY a.key LOOP
        UPDATE public.distlock_locks l SET expires = clock_timestamp() + asked.ttl * interval '1 ms'
            WHERE l.key = asked.key AND l.token = asked.token AND l.expires > clock_timestamp();
        IF shared AND NOT FOUND THEN
            UPDATE public.distlock_callers c SET expires = clock_timestamp() + asked.ttl * interval '1 ms'
                WHERE c.key = asked.key AND c.token = asked.token AND c.state = 'holds' AND c.expires > clock_timestamp();
        END IF;
        IF FOUND THEN
            RETURN NEXT asked.index;
        END IF;
    END LOOP;
END $$;

-- Releases a lock, or gives up a place in its queue. A result is saved if the lock is held. Returns whether the lock was held or, with a
-- result, whether that is saved.
-- `in_doubt` says whether a request for the lock may still be on its way. If it arrives later, it's refused.
CREATE OR REPLACE FUNCTION public.distlock_release(
    lock_key text, lock_token text, new_result text, keep bigint, in_doubt boolean
) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    held boolean;
    is_tallied boolean;
BEGIN
    IF NOT in_doubt THEN
        UPDATE public.distlock_locks l SET expires = '-infinity'
            WHERE l.key = lock_key AND l.token = lock_token AND l.expires > clock_timestamp() AND NOT l.has_callers;
        IF FOUND AND new_result IS NULL THEN
            -- After a crash, the lock may be held until its lease ends. Nobody has to wait for the disk to prevent that.
            PERFORM set_config('synchronous_commit', 'off', true);
            RETURN true;
        ELSIF FOUND THEN
            RETURN public.distlock_save_result(lock_key, new_result, keep);
        END IF;
    END IF;

    PERFORM public.distlock_lock_rows(ARRAY[lock_key]);
    held := public.distlock_is_held(lock_key, lock_token);
    -- A revocation leaves two rows for one holder, and a transaction may still hold on to the other row.
    is_tallied := held AND right(lock_token, 8) <> '.revoked';
    IF held AND new_result IS NOT NULL THEN
        held := public.distlock_save_result(lock_key, new_result, keep);
    ELSIF new_result IS NOT NULL THEN
        -- The answer to an earlier release may have been lost.
        held := coalesce(public.distlock_result(lock_key) = new_result, false);
    END IF;
    UPDATE public.distlock_callers c SET expires = '-infinity'
        WHERE c.key = lock_key AND c.token = lock_token AND c.state <> 'left';
    IF EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = lock_key AND split_part(l.owner, ' ', 4) = l.fence::text) THEN
        DELETE FROM public.distlock_callers c WHERE c.ctid = (SELECT e.ctid FROM public.distlock_callers e
            WHERE e.key = lock_key AND e.token = lock_token AND e.expires <= clock_timestamp() FOR UPDATE SKIP LOCKED);
        is_tallied := is_tallied AND FOUND;
    ELSE
        PERFORM public.distlock_remove_ended(lock_key);
        is_tallied := false;
    END IF;
    IF in_doubt THEN
        INSERT INTO public.distlock_callers
            VALUES (lock_key, lock_token, '', 0, 'left', 0, clock_timestamp() + interval '1 min') ON CONFLICT DO NOTHING;
    END IF;
    UPDATE public.distlock_locks l
        SET expires = CASE WHEN l.token = lock_token THEN '-infinity' ELSE l.expires END,
            owner = CASE WHEN NOT is_tallied THEN l.owner WHEN split_part(l.owner, ' ', 1)::bigint <= 32 THEN ''
                ELSE split_part(l.owner, ' ', 1)::bigint - 1 || substr(l.owner, strpos(l.owner, ' ')) END,
            has_callers = is_tallied OR EXISTS (SELECT FROM public.distlock_callers c WHERE c.key = lock_key)
        WHERE l.key = lock_key;
    PERFORM public.distlock_notify(lock_key, new_result IS NOT NULL);
    RETURN held;
END $$;

-- Saves the result of a call, unless its key has one. Returns whether the saved result is this one.
CREATE OR REPLACE FUNCTION public.distlock_save_result(lock_key text, new_result text, keep bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO public.distlock_results AS r VALUES (lock_key, new_result, clock_timestamp() + keep * interval '1 ms')
        ON CONFLICT (key) DO UPDATE SET result = excluded.result, expires = excluded.expires
        WHERE r.expires <= clock_timestamp();
    RETURN FOUND OR coalesce(public.distlock_result(lock_key) = new_result, false);
END $$;

-- Renews a lock and saves a result. A `late` result is saved also if the lock has ended, unless somebody else has it. Returns
-- whether the result is saved.
CREATE OR REPLACE FUNCTION public.distlock_renew_saving(
    lock_key text, lock_token text, ttl bigint, new_result text, keep bigint, late boolean
) RETURNS boolean LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    may_save boolean;
BEGIN
    PERFORM public.distlock_lock_rows(ARRAY[lock_key]);
    PERFORM public.distlock_renew(ARRAY[lock_key], ARRAY[lock_token], ARRAY[ttl], true);
    may_save := public.distlock_is_held(lock_key, lock_token) OR late
        AND NOT EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = lock_key AND l.expires > clock_timestamp())
        AND NOT EXISTS (SELECT FROM public.distlock_callers c
            WHERE c.key = lock_key AND c.state = 'holds' AND c.expires > clock_timestamp());
    IF may_save THEN
        PERFORM public.distlock_notify(lock_key, true);
        RETURN public.distlock_save_result(lock_key, new_result, keep);
    END IF;
    RETURN coalesce(public.distlock_result(lock_key) = new_result, false);
END $$;

-- Holds on to locks until the transaction that calls this ends: nobody else gets them before, even if their leases end. `locks` is
-- a JSON list of pairs: a key, and the token of its holder. If somebody else has got a lock, this is an error, and the transaction fails.
-- A transaction may see an old `expires`, so this only looks at whose lock it is.
CREATE OR REPLACE FUNCTION public.distlock_hold(locks text) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lock jsonb;
BEGIN
    FOR lock IN SELECT pair FROM jsonb_array_elements(locks::jsonb) pair LOOP
        PERFORM FROM public.distlock_locks l
            WHERE l.key = lock ->> 0 AND l.token = lock ->> 1 AND l.expires > '-infinity' FOR KEY SHARE;
        CONTINUE WHEN FOUND;
        PERFORM FROM public.distlock_callers c
            WHERE c.key = lock ->> 0 AND c.token = lock ->> 1 AND c.state = 'holds' AND c.expires > '-infinity' FOR KEY SHARE;
        IF NOT FOUND THEN
            RAISE EXCEPTION 'the lock `%` is not held any more', lock ->> 0
                USING ERRCODE = 'DL001', HINT = 'Roll back. Another caller may have the lock.';
        END IF;
    END LOOP;
END $$;

-- Saves the result of an idempotent call in the transaction that calls this, and holds on to its locks. `call` is a JSON object.
CREATE OR REPLACE FUNCTION public.distlock_save(call text) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    saved jsonb := call::jsonb;
BEGIN
    PERFORM public.distlock_hold(saved ->> 'locks');
    IF NOT public.distlock_save_result(saved ->> 'key', saved ->> 'result', (saved ->> 'keep')::bigint) THEN
        RAISE EXCEPTION 'the key `%` already has a result', saved ->> 'key'
            USING ERRCODE = 'DL002', HINT = 'Roll back. The work was done before.';
    END IF;
    PERFORM public.distlock_notify(saved ->> 'key', true);
END $$;
