-- The generation that carries the latest revocation of the cluster's organization. All replicas have confirmed that
-- revocation once `assigned_generation` has reached it.
ALTER TABLE clusters ADD COLUMN revocation_generation BIGINT NOT NULL DEFAULT 0;

CREATE INDEX IF NOT EXISTS clusters_with_unconfirmed_revocation ON clusters (organization_id)
    WHERE assigned_generation < revocation_generation;
