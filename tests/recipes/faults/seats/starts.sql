-- Records each attempt to sell a seat. A `BEFORE` trigger also fires for an insert that the primary
-- key then rejects. The pause lets double clicks and crashes hit a sale that is in progress.
CREATE TABLE starts (buyer BIGINT NOT NULL);

CREATE FUNCTION record_start() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO starts VALUES (NEW.buyer);
    PERFORM pg_sleep(0.01);
    RETURN NEW;
END $$;

CREATE TRIGGER record_start BEFORE INSERT ON sales FOR EACH ROW EXECUTE FUNCTION record_start()
