-- The `Actor` that started the operation, as JSON. NULL if an older release started it.
ALTER TABLE operations ADD COLUMN actor TEXT;

-- The management audit log. The events of Kubernetes APIs are in the object store.
CREATE TABLE audit_events (
    -- A version 7 UUID, so that it sorts by time.
    id              TEXT   NOT NULL PRIMARY KEY,
    -- NULL for a change of the fleet itself.
    organization_id TEXT   REFERENCES organizations (id) ON DELETE CASCADE,
    -- The event outlives the cluster.
    cluster_id      TEXT,
    cluster_name    TEXT,
    actor_name      TEXT   NOT NULL,
    action_name     TEXT   NOT NULL,
    created_ms      BIGINT NOT NULL,
    -- `ManagementAuditEvent` as JSON.
    content         TEXT   NOT NULL
);

CREATE INDEX audit_events_by_organization ON audit_events (organization_id, id);
CREATE INDEX audit_events_by_time ON audit_events (created_ms);

-- How much of a cluster's Kubernetes audit log has reached its sink.
CREATE TABLE audit_deliveries (
    cluster_id    TEXT NOT NULL PRIMARY KEY REFERENCES clusters (id) ON DELETE CASCADE,
    -- An `AuditPosition` in its text form.
    next_position TEXT NOT NULL,
    delivered_ms  BIGINT,
    last_error    TEXT
);
