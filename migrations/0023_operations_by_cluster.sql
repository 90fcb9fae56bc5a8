-- Finds the operations with which a cluster was created, which the operation of a fork sums up.
CREATE INDEX operations_by_cluster ON operations (cluster_id, created_ms);
