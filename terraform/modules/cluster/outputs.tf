output "id" {
  description = "ID of the cluster. Whatever refers to it waits for the settings, the node pools and the access entries."
  value       = roadstead_cluster.this.id
  depends_on  = [roadstead_cluster_settings.this, roadstead_node_pool.this, roadstead_access_entry.this]
}

output "endpoint" {
  description = "URL of the Kubernetes API. Null if the fleet has no DNS domain."
  value       = roadstead_cluster.this.endpoint
}

output "node_pool_ids" {
  description = "ID of each node pool, by name."
  value       = { for name, pool in roadstead_node_pool.this : name => pool.id }
}
