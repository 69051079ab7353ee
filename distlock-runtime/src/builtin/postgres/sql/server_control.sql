-- Returns the identifier that a primary shares with its standbys, and the timeline of a standby.
SELECT system_identifier, nullif(min_recovery_end_timeline, 0)::bigint
FROM pg_control_system(), pg_control_recovery()
