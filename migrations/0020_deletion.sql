-- 1 if requests to delete the cluster are refused.
ALTER TABLE clusters ADD COLUMN deletion_protection BIGINT NOT NULL DEFAULT 0;

-- These three are set together while a deleted cluster is retained. Its `state` stays 'ready', because its replicas
-- are still assigned, moved and repaired. Its `name` is replaced by a placeholder, which frees the real name.
ALTER TABLE clusters ADD COLUMN deleted_name TEXT;
ALTER TABLE clusters ADD COLUMN deleted_ms BIGINT;
ALTER TABLE clusters ADD COLUMN purge_ms BIGINT;

CREATE INDEX clusters_deleted ON clusters (organization_id, id) WHERE deleted_ms IS NOT NULL;
CREATE INDEX clusters_by_purge_time ON clusters (purge_ms) WHERE purge_ms IS NOT NULL;
