-- Replicas come and go. From here on cluster_replicas.number only orders a cluster's cells: a group numbers the
-- members that it admits by itself.

-- member, joining or leaving
ALTER TABLE cluster_replicas ADD COLUMN role TEXT NOT NULL DEFAULT 'member';

-- How many it should have.
ALTER TABLE clusters ADD COLUMN replicas BIGINT NOT NULL DEFAULT 1;
UPDATE clusters SET replicas = (SELECT COUNT(*) FROM cluster_replicas r WHERE r.cluster_id = clusters.id);
-- 1 while its replicas are being changed; no other change begins then.
ALTER TABLE clusters ADD COLUMN changing BIGINT NOT NULL DEFAULT 0;
-- How often its group was forced anew.
ALTER TABLE clusters ADD COLUMN epoch BIGINT NOT NULL DEFAULT 0;

-- active, draining or lost
ALTER TABLE cells ADD COLUMN state TEXT NOT NULL DEFAULT 'active';

-- Copies that are no part of their cluster any more, until their cells have deleted them.
CREATE TABLE stale_replicas (
    -- No reference: a lost cell may return when the cluster is gone.
    cluster_id TEXT   NOT NULL,
    cell_id    TEXT   NOT NULL REFERENCES cells (id),
    -- No assignment that named the cell for this copy is newer.
    generation BIGINT NOT NULL,
    PRIMARY KEY (cluster_id, cell_id)
);
