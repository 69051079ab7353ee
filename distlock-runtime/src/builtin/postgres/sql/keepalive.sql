-- Makes the server notice a client that has vanished, and so free its session and its row locks.
-- A setting that the user or the administrator has chosen stays as it is.
--
-- This calls the function behind `pg_settings`, because administrators may hide that view.
SELECT set_config(name, wanted.value, false)
FROM pg_show_all_settings()
    JOIN (VALUES ('tcp_keepalives_idle', '15'), ('tcp_keepalives_interval', '5')) wanted (name, value)
    USING (name)
WHERE source = 'default'
