-- Start of the run that last verified the cluster's backup, or 0 if none has. Runs take the clusters with the
-- lowest values, and so rotate through all of them.
ALTER TABLE clusters ADD COLUMN backup_verified_ms BIGINT NOT NULL DEFAULT 0;
-- Why that verification failed. NULL if it succeeded.
ALTER TABLE clusters ADD COLUMN backup_problem TEXT;

CREATE INDEX clusters_by_backup_verification ON clusters (backup_verified_ms, id);
CREATE INDEX clusters_with_backup_problem ON clusters (backup_verified_ms, id) WHERE backup_problem IS NOT NULL;
