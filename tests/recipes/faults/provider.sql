-- A payment provider. The scenario sets `clock`.
--
-- It saves its answer to each idempotency key for six hours, even if that answer is a failure that
-- created no charge. Its search lags, and reports whole seconds. It accepts the card 'good'. Any
-- other card is the name of the failure that it causes, except that '3-D Secure' depends on
-- `error_on_requires_action`.
CREATE TABLE provider AS SELECT 50 AS search_lag, false AS is_slow, false AS is_search_down,
    true AS error_on_requires_action;
CREATE TABLE charges (id serial, reference text, cents bigint, created bigint);
CREATE TABLE keys (
    key text CONSTRAINT key_length CHECK (length(key) <= 38),
    parameters text,
    answer text,
    created bigint,
    requests int DEFAULT 1
);
CREATE TABLE provider_intents (id serial, reference text, cents bigint, is_paid boolean DEFAULT false);

CREATE VIEW searchable AS
    SELECT charges.* FROM charges, provider, clock WHERE created + search_lag <= now;

-- Returns a receipt such as 'paid 1200 #1', or a failure. Without a key, every request is new.
CREATE FUNCTION charge(reference text, cents bigint, card text, idempotency_key text) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    request text := (reference, cents, card)::text;
    saved keys;
    answer text := card;
BEGIN
    LOCK keys IN EXCLUSIVE MODE;
    UPDATE keys SET requests = requests + 1 FROM clock
        WHERE key = idempotency_key AND created + 6 * 3600 > now RETURNING keys.* INTO saved;
    IF FOUND THEN
        RETURN CASE
            WHEN saved.parameters <> request THEN 'other parameters'
            -- A slow provider is still working on the first request when the second arrives.
            WHEN saved.requests = 2 AND (SELECT is_slow FROM provider) THEN 'key in use'
            ELSE saved.answer
        END;
    END IF;

    IF card = 'good' THEN
        INSERT INTO charges (reference, cents, created) SELECT $1, $2, now FROM clock
            RETURNING format('paid %s #%s', $2, id) INTO answer;
    ELSIF card = '3-D Secure' THEN
        SELECT CASE WHEN error_on_requires_action THEN 'authentication required' ELSE 'pending' END
            INTO answer FROM provider;
    END IF;
    INSERT INTO keys SELECT idempotency_key, request, answer, now FROM clock;
    RETURN answer;
END $$;

-- An intent is paid at most once. A decline isn't final, so the next card can still pay it.
CREATE FUNCTION confirm(intent text, card text) RETURNS void LANGUAGE sql AS $$
    WITH paid AS (
        UPDATE provider_intents SET is_paid = true
        WHERE id::text = intent AND card = 'good' AND NOT is_paid RETURNING reference, cents
    )
    INSERT INTO charges (reference, cents, created) SELECT reference, cents, now FROM paid, clock
$$
