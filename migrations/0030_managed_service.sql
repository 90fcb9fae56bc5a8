-- `ClusterDirectives` as JSON. Empty means the defaults.
ALTER TABLE clusters ADD COLUMN directives TEXT NOT NULL DEFAULT '';

-- The parameters and the position of a workflow, as JSON. NULL for all other operations.
ALTER TABLE operations ADD COLUMN workflow TEXT;

-- Small named resources that are only read whole, such as an organization's webhooks.
CREATE TABLE documents (
    kind            TEXT   NOT NULL,
    -- The owner's ID, or 'fleet'.
    owner           TEXT   NOT NULL,
    -- Sorts last among the key's columns, so it may contain slashes (services/fleet/manager/src/db/schema.rs).
    title           TEXT   NOT NULL,
    -- At most one of these is set, and equals `owner`. The document is deleted with that row.
    organization_id TEXT   REFERENCES organizations (id) ON DELETE CASCADE,
    cluster_id      TEXT   REFERENCES clusters (id) ON DELETE CASCADE,
    user_id         TEXT   REFERENCES users (id) ON DELETE CASCADE,
    content         TEXT   NOT NULL,
    PRIMARY KEY (kind, owner, title)
);

CREATE INDEX documents_by_organization ON documents (organization_id);
CREATE INDEX documents_by_cluster ON documents (cluster_id);
CREATE INDEX documents_by_user ON documents (user_id);
