-- 1 if the claims whose volumes the fork does not get start on new, empty ones.
ALTER TABLE cluster_origins ADD COLUMN replace_lost_volumes BIGINT NOT NULL DEFAULT 0;
