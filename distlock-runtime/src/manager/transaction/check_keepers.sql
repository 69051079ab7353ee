-- Fails if the call has reused a lock that turns out to belong to another transaction. This fragment
-- is a branch of the `CASE` in `in_snapshot.sql`, and fails on a fake key like that statement.
--
-- A row that was locked under a savepoint has the ID of a subtransaction, and PostgreSQL doesn't tell
-- us its parent. We therefore lock the row ourselves, which adds no ID if this transaction already
-- holds it. If the keeper is then the only open holder, it must be ours. See `reuse.sql` for how to
-- read the holders. `xmax` remains a multixact for as long as the keeper is open.
--
-- A transaction that rolls back does no harm, and drivers do that in the background, so we poll for
-- 250 ms. After a commit, the function may already have read outdated data.
WHEN EXISTS (SELECT FROM jsonb_to_recordset($1::text::jsonb #> '{<newest>,2,keepers}')
        keeper (id bigint, key text)
    WHERE CASE
        WHEN keeper.id = txid_current() THEN false
        WHEN CASE WHEN EXISTS (SELECT FROM public.distlock_locks l WHERE l.key = keeper.key FOR KEY SHARE)
            THEN CASE WHEN txid_status(keeper.id) = 'in progress' THEN ARRAY[keeper.id] = ARRAY(
                SELECT holder.id FROM public.distlock_locks l, pg_get_multixact_members(l.xmax) m,
                    LATERAL (SELECT keeper.id + (m.xid::text::bigint - keeper.id)::bit(32)::integer) holder (id)
                WHERE l.key = keeper.key AND m.mode = 'keysh' AND txid_status(holder.id) = 'in progress')
            END END THEN false
        ELSE 'aborted' IS DISTINCT FROM (
            SELECT status FROM (SELECT txid_status(keeper.id) AS status
                FROM generate_series(0, 50) attempt
                WHERE pg_sleep(least(attempt, 1) * 0.005) IS NOT NULL OFFSET 0) polls
            WHERE status <> 'in progress' LIMIT 1) END)
THEN public.distlock_hold('[["kept by another transaction", ""]]')
