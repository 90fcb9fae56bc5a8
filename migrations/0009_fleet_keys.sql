-- `pg_restore --clean` of an older dump leaves these tables and forgets this migration, which then runs again.

-- The shared cell that may read a cluster's backup for a short time, because none of the cluster's own cells could.
CREATE TABLE IF NOT EXISTS backup_readers (
    -- No references, which would make that restore fail.
    cluster_id TEXT   NOT NULL PRIMARY KEY,
    cell_id    TEXT   NOT NULL,
    expires_ms BIGINT NOT NULL
);

-- The cells of a fork may read its source's backup while they fill the fork.
CREATE INDEX IF NOT EXISTS cluster_origins_by_source ON cluster_origins (source_id);

-- The IDs of the fleet keys that each manager has loaded.
CREATE TABLE IF NOT EXISTS manager_fleet_keys (
    manager_id TEXT NOT NULL PRIMARY KEY,
    -- A JSON list, oldest first.
    key_ids    TEXT NOT NULL,
    active_key TEXT NOT NULL
);

-- The cluster's descriptors are signed with the active fleet key from this generation on.
ALTER TABLE clusters ADD COLUMN resigned_generation BIGINT NOT NULL DEFAULT 0;
