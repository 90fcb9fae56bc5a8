-- The volumes and snapshots that purged clusters have left in the operator's accounts.
--
-- `pg_restore --clean` of an older dump leaves this table and forgets this migration, which then runs again.
CREATE TABLE IF NOT EXISTS retained_volumes (
    -- No reference, which would make that restore fail. An organization that has a row here cannot be deleted.
    organization_id TEXT   NOT NULL,
    provider        TEXT   NOT NULL,
    resource_id     TEXT   NOT NULL,
    -- volume or snapshot
    kind            TEXT   NOT NULL,
    name            TEXT   NOT NULL,
    -- No reference: the cluster is purged.
    cluster_id      TEXT   NOT NULL,
    cluster_name    TEXT   NOT NULL,
    size_bytes      BIGINT NOT NULL,
    retained_ms     BIGINT NOT NULL,
    -- The time at which the operator told the organization's admins that it may be deleted.
    notified_ms     BIGINT,
    -- 1 once the provider has accepted its deletion.
    deleting        BIGINT NOT NULL DEFAULT 0,
    PRIMARY KEY (organization_id, provider, resource_id)
);

-- 1 from a cluster's deletion until its leader has confirmed that its machines and load balancers are gone. The cluster
-- counts in the quotas like a running one until then.
ALTER TABLE clusters ADD COLUMN stopping BIGINT NOT NULL DEFAULT 0;

-- The machines that the pool was allowed before its last changes, as JSON. NULL once its leader has reported on them.
ALTER TABLE node_pools ADD COLUMN reserved TEXT;
