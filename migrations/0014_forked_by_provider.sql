-- 1 if the provider asked for the fork, which then gets the quota that its state needs.
ALTER TABLE cluster_origins ADD COLUMN by_provider BIGINT NOT NULL DEFAULT 0;
