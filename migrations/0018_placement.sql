-- The start time of the current change of replicas, if it is an optional move that may be abandoned.
ALTER TABLE clusters ADD COLUMN rebalance_ms BIGINT;

CREATE INDEX clusters_changing ON clusters (id) WHERE changing = 1;

-- Clusters whose placement must be checked, because they have become ready or their replicas have changed.
CREATE TABLE placement_checks (
    -- No reference: a check of a cluster that is gone does nothing.
    cluster_id TEXT NOT NULL PRIMARY KEY
);

-- Exactly one row.
CREATE TABLE rebalance (
    slot   BIGINT NOT NULL PRIMARY KEY CHECK (slot = 1),
    paused BIGINT NOT NULL,
    -- `RebalanceStatus` as JSON, written by the manager that holds the lease.
    status TEXT   NOT NULL
);

INSERT INTO rebalance (slot, paused, status) VALUES (1, 0, '{}');
