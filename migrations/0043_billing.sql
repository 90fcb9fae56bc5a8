-- Usage as intervals of time. Statements cut them into hours and months when they are read.
CREATE TABLE usage_intervals (
    -- No reference: usage outlives its cluster.
    cluster_id      TEXT   NOT NULL,
    -- 'control_plane', 'downtime', 'volumes' or 'backup', whose intervals never overlap, or KIND/ID of a machine or a
    -- load balancer.
    resource        TEXT   NOT NULL,
    start_ms        BIGINT NOT NULL,
    -- NULL while the usage lasts.
    end_ms          BIGINT,
    organization_id TEXT   NOT NULL REFERENCES organizations (id) ON DELETE CASCADE,
    cluster_name    TEXT   NOT NULL,
    meter           TEXT   NOT NULL,
    machine_type    TEXT   NOT NULL,
    -- The meter's units per second.
    amount          BIGINT NOT NULL,
    PRIMARY KEY (cluster_id, resource, start_ms)
);
CREATE INDEX usage_by_organization ON usage_intervals (organization_id, end_ms);
CREATE INDEX usage_open ON usage_intervals (cluster_id) WHERE end_ms IS NULL;

-- Each cluster's part of its organization's limit on load balancers. A cluster without a row has none.
CREATE TABLE load_balancer_grants (
    cluster_id TEXT   NOT NULL PRIMARY KEY REFERENCES clusters (id) ON DELETE CASCADE,
    -- The number that the cluster's assignment allows.
    granted    BIGINT NOT NULL,
    -- The number that counts against the limit. It is higher until the cluster's cell confirms a lower grant.
    held       BIGINT NOT NULL
);
