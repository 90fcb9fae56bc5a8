data "roadstead_cluster_incidents" "example" {
  cluster = roadstead_cluster.shop.id
}
