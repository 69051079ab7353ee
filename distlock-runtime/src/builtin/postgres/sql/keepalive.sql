-- Makes the server notice a client that has vanished, and so free its session and its row locks.
-- A setting that the user or the administrator has chosen stays as it is.
--
-- This calls the function behind `pg_settings`, because administrators may hide that view.
SELECT set_config(name, CASE name WHEN 'tcp_keepalives_idle' THEN '15' ELSE '5' END, false)
FROM pg_show_all_settings()
WHERE source = 'default' AND name IN ('tcp_keepalives_idle', 'tcp_keepalives_interval')
