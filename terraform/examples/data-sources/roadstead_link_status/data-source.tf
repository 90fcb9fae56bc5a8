data "roadstead_link_status" "example" {
  cluster = roadstead_cluster.shop.id
  link    = roadstead_link.web.name
}
