-- The requested isolation: shared or dedicated.
ALTER TABLE clusters ADD COLUMN isolation TEXT NOT NULL DEFAULT 'shared';
-- 1 while the cluster is admitted to dedicated cells, for any reason. Placement reads only this column.
ALTER TABLE clusters ADD COLUMN isolated BIGINT NOT NULL DEFAULT 0;
-- `Quarantine` as JSON, if the cluster has caused a fault.
ALTER TABLE clusters ADD COLUMN quarantine TEXT;
-- Faults that a cell recorded at a lower generation are ignored.
ALTER TABLE clusters ADD COLUMN released_generation BIGINT NOT NULL DEFAULT 0;
CREATE INDEX clusters_to_isolate ON clusters (id)
    WHERE isolation = 'dedicated' OR isolated = 1 OR quarantine IS NOT NULL;

-- The quarantines that count against an organization, until the operator releases them.
CREATE TABLE quarantines (
    -- No reference: a quarantine outlives its cluster.
    cluster_id      TEXT   NOT NULL PRIMARY KEY,
    organization_id TEXT   NOT NULL REFERENCES organizations (id) ON DELETE CASCADE,
    since_ms        BIGINT NOT NULL
);
CREATE INDEX quarantines_by_organization ON quarantines (organization_id, since_ms);
