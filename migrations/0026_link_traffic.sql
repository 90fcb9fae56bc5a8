-- `pg_restore --clean` of an older dump leaves these tables and forgets this migration, which then runs again.

-- The bytes that edges have sent to the visitors of a cluster's links. A row covers the time from its start until the
-- next full hour or the next change of the organization's prices.
CREATE TABLE IF NOT EXISTS link_traffic (
    -- No reference: usage outlives its cluster.
    cluster_id      TEXT   NOT NULL,
    start_ms        BIGINT NOT NULL,
    organization_id TEXT   NOT NULL,
    cluster_name    TEXT   NOT NULL,
    sent_bytes      BIGINT NOT NULL,
    PRIMARY KEY (cluster_id, start_ms)
);
CREATE INDEX IF NOT EXISTS link_traffic_by_organization ON link_traffic (organization_id, start_ms);

-- The highest count that one run of an edge has reported for a cluster. Those bytes are in `link_traffic`.
CREATE TABLE IF NOT EXISTS link_traffic_counters (
    cluster_id  TEXT   NOT NULL,
    edge_id     TEXT   NOT NULL,
    run_id      TEXT   NOT NULL,
    sent_bytes  BIGINT NOT NULL,
    reported_ms BIGINT NOT NULL,
    PRIMARY KEY (cluster_id, edge_id, run_id)
);
