data "roadstead_cluster_volumes" "example" {
  cluster = roadstead_cluster.shop.id
}
