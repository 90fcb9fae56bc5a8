-- 1 while the hibernation is the provider's, which nobody else may change or end.
ALTER TABLE clusters ADD COLUMN hibernated_by_provider BIGINT NOT NULL DEFAULT 0;
