-- The number of replicas in an interval of a control plane, which its price may depend on. 1 for other resources.
ALTER TABLE usage_intervals ADD COLUMN replicas BIGINT NOT NULL DEFAULT 1;
