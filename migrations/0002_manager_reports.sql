-- What each manager observes about links and disks. A manager rewrites its row every second.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS manager_reports (
    manager_id TEXT   NOT NULL PRIMARY KEY,
    -- Changes with every write. A report counts only while other managers see this change.
    renewals   BIGINT NOT NULL,
    -- A list of `MemberHealth` as JSON.
    report     TEXT   NOT NULL
);
