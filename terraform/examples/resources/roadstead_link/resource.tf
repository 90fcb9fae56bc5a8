resource "roadstead_link" "web" {
  cluster     = roadstead_cluster.shop.id
  name        = "web"
  target      = { namespace = "web", service = "api", port = 80 }
  shared_with = ["reviewer@example.com"]
}
