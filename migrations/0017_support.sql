-- The support role has a column of its own, so that a release without the role sees an ordinary account.
ALTER TABLE users ADD COLUMN is_support BIGINT NOT NULL DEFAULT 0;

-- Lists and searches the clusters of all organizations.
CREATE INDEX IF NOT EXISTS clusters_by_name ON clusters (name, id, deleted_ms);
-- Lists a cell's clusters page by page.
CREATE INDEX IF NOT EXISTS cluster_replicas_by_cell_and_cluster ON cluster_replicas (cell_id, cluster_id);
