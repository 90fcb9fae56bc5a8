-- The `RestoreChoices` of a fork, as JSON. Empty if release 0.1.0 has created it.
ALTER TABLE cluster_origins ADD COLUMN choices TEXT NOT NULL DEFAULT '';

-- The forks that are still getting their copies of the source's volumes.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS volume_copies (
    -- Also the ID of the operation. No references: when either cluster is purged, the other must be told.
    fork_id    TEXT   NOT NULL PRIMARY KEY,
    source_id  TEXT   NOT NULL,
    created_ms BIGINT NOT NULL,
    -- A list of `VolumeCopy`, as JSON.
    copies     TEXT   NOT NULL
);
CREATE INDEX IF NOT EXISTS volume_copies_by_source ON volume_copies (source_id);
