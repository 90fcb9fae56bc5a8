-- The change feed, which every manager tails. Triggers append to it in the transaction that makes the change; they are
-- specific to each database, so the manager installs them (services/fleet/manager/src/db/changes.rs).
CREATE TABLE changes (
    -- Without gaps, in commit order.
    revision        BIGINT NOT NULL PRIMARY KEY,
    -- 'cluster' (its row or replicas), 'status' (its node pools or operations), 'cells' or 'settings'
    topic           TEXT   NOT NULL,
    -- No references: a change outlives the row that it describes.
    organization_id TEXT,
    cluster_id      TEXT,
    cell_id         TEXT
);

-- A lease stores no time. It has expired when another manager has seen the same `renewals` for long enough.
CREATE TABLE leases (
    name            TEXT   NOT NULL PRIMARY KEY,
    -- The manager's member ID. Empty if the lease was released.
    holder          TEXT   NOT NULL,
    renewals        BIGINT NOT NULL,
    -- The number of cells that the holder reached at its last renewal.
    reachable_cells BIGINT NOT NULL
);

CREATE INDEX operations_by_finish_time ON operations (finished_ms) WHERE finished_ms IS NOT NULL;
