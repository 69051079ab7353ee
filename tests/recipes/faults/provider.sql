-- A payment provider. Its search lags, it reports whole seconds, it forgets an idempotency key after
-- a day, and it replays a decline. The scenario sets `clock`.
CREATE TABLE provider AS SELECT 50 AS search_lag, 0 AS cards_to_decline;
CREATE TABLE charges (id serial, reference text, key text, is_paid boolean, created bigint);

CREATE VIEW searchable AS
    SELECT charges.* FROM charges, provider, clock WHERE created + search_lag <= now;

-- Returns the receipt, or NULL for a decline. Without a key, every request is a new charge.
CREATE FUNCTION charge(reference text, idempotency_key text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    charge charges;
BEGIN
    LOCK charges IN EXCLUSIVE MODE;
    SELECT charges.* INTO charge FROM charges, clock WHERE key = idempotency_key AND created + 86400 > now;
    IF NOT FOUND THEN
        INSERT INTO charges (reference, key, is_paid, created)
            SELECT $1, $2, (SELECT count(*) FROM charges) >= cards_to_decline, now FROM provider, clock
            RETURNING * INTO charge;
    END IF;
    RETURN CASE WHEN charge.is_paid THEN charge.id::text END;
END $$
