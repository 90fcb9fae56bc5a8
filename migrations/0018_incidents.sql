-- The periods in which clusters were unavailable. They are deleted 90 days after their end.
--
-- `pg_restore --clean` of an older dump leaves these tables and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS incidents (
    -- A UUID of version 7, so that the newest incident has the highest one.
    id         TEXT   NOT NULL PRIMARY KEY,
    cause      TEXT   NOT NULL,
    -- The names of the cells that have failed, separated by spaces.
    cells      TEXT   NOT NULL,
    started_ms BIGINT NOT NULL,
    ended_ms   BIGINT,
    -- The number of its rows in `incident_clusters`.
    cluster_count BIGINT NOT NULL DEFAULT 0
);
CREATE INDEX IF NOT EXISTS incidents_by_end ON incidents (ended_ms);

CREATE TABLE IF NOT EXISTS incident_clusters (
    incident_id     TEXT   NOT NULL REFERENCES incidents (id) ON DELETE CASCADE,
    -- No references: an incident outlasts its clusters.
    cluster_id      TEXT   NOT NULL,
    organization_id TEXT   NOT NULL,
    started_ms      BIGINT NOT NULL,
    ended_ms        BIGINT,
    PRIMARY KEY (incident_id, cluster_id)
);
CREATE INDEX IF NOT EXISTS incidents_by_cluster ON incident_clusters (cluster_id, incident_id);
CREATE INDEX IF NOT EXISTS incidents_by_organization ON incident_clusters (organization_id, incident_id);
CREATE INDEX IF NOT EXISTS ongoing_incident_clusters ON incident_clusters (incident_id) WHERE ended_ms IS NULL;

-- The last time at which a manager was recording incidents. A gap shows that all managers were down.
CREATE TABLE IF NOT EXISTS incident_heartbeat (
    slot    BIGINT NOT NULL PRIMARY KEY CHECK (slot = 1),
    seen_ms BIGINT NOT NULL
);
