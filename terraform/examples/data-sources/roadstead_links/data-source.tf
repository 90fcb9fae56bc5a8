data "roadstead_links" "example" {
  cluster = roadstead_cluster.shop.id
}
