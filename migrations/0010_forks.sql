-- What a fork is filled from before it becomes ready. The source may be deleted later, so it is no reference.

CREATE TABLE cluster_origins (
    cluster_id TEXT   NOT NULL PRIMARY KEY REFERENCES clusters (id) ON DELETE CASCADE,
    source_id  TEXT   NOT NULL,
    -- of the source's archive: 64 random bits
    generation BIGINT NOT NULL,
    revision   BIGINT NOT NULL,
    changed_ms BIGINT NOT NULL
);
