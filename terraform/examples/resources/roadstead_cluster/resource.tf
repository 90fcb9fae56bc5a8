resource "roadstead_cluster" "shop" {
  name               = "shop"
  kubernetes_version = "1.35"
  labels             = { team = "shop" }
}

# A new cluster that starts with the objects and the data of the first one.
resource "roadstead_cluster" "staging" {
  name              = "staging"
  fork_source       = roadstead_cluster.shop.id
  fork_with_volumes = true
  labels            = { stage = "test" }
}
