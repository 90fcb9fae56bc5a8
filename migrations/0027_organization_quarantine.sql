-- 1 once the cluster's assignment says that it is quarantined with its organization. The table `quarantines` decides
-- that. This column makes each change of the decision raise the cluster's generation.
ALTER TABLE clusters ADD COLUMN quarantined_with_organization BIGINT NOT NULL DEFAULT 0;
CREATE INDEX clusters_quarantined_with_organization ON clusters (id) WHERE quarantined_with_organization = 1;
