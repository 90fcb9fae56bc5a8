-- Disaster recovery. The triggers that fill `journal_outbox` are created by the manager, because their syntax differs
-- between SQLite and PostgreSQL.

CREATE TABLE journal_state (
    slot           BIGINT NOT NULL PRIMARY KEY CHECK (slot = 1),
    -- Increases whenever changes are collected. A manager that sees it decrease knows that the database was restored.
    change_count   BIGINT NOT NULL,
    -- The number of the last journal segment that this database has written or replayed.
    segment        BIGINT NOT NULL,
    -- The time of the last dump in the bucket.
    last_backup_ms BIGINT
);

INSERT INTO journal_state (slot, change_count, segment) VALUES (1, 0, 0);

-- One row for each change that has not been collected into `journal` yet. It has no key, so writers never wait for
-- each other.
CREATE TABLE journal_outbox (
    -- The table's name and the row's key, separated by slashes.
    subject    TEXT   NOT NULL,
    -- By the database's clock.
    changed_ms BIGINT NOT NULL
);

CREATE INDEX journal_outbox_by_age ON journal_outbox (changed_ms);
CREATE INDEX journal_outbox_by_subject ON journal_outbox (subject);

-- The latest state of each subject.
CREATE TABLE journal (
    subject    TEXT   NOT NULL PRIMARY KEY,
    changed_ms BIGINT NOT NULL,
    -- JSON. NULL if the row was deleted.
    content    TEXT,
    -- The segment that holds this state. NULL until it is in the bucket.
    segment    BIGINT
);

CREATE INDEX journal_pending ON journal (changed_ms) WHERE segment IS NULL;

-- Descriptors that were sent to cells. Only those after the cluster's `assigned_generation` matter.
CREATE TABLE sent_descriptors (
    cluster_id TEXT   NOT NULL REFERENCES clusters (id) ON DELETE CASCADE,
    signature  TEXT   NOT NULL,
    generation BIGINT NOT NULL,
    PRIMARY KEY (cluster_id, signature)
);

-- Set while the cluster is restored from its backup because all of its replicas are lost: the first generation that
-- does so, and the reason why the last attempt failed.
ALTER TABLE clusters ADD COLUMN recovery_generation BIGINT;
ALTER TABLE clusters ADD COLUMN recovery_error TEXT;

CREATE INDEX clusters_recovering ON clusters (id) WHERE recovery_generation IS NOT NULL;
