-- The probes that fail for each manager. A manager rewrites its row every second while it probes.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS probe_reports (
    manager_id TEXT NOT NULL PRIMARY KEY,
    -- `ProbeReport` as JSON. It changes with every write, and counts only while other managers see that.
    report     TEXT NOT NULL
);
