-- A trigger function that records which replica made each write.
CREATE TABLE writes (number serial, replica text DEFAULT current_setting('application_name'));

CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO writes DEFAULT VALUES;
    RETURN NULL;
END $$
