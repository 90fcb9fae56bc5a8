resource "roadstead_cluster_settings" "shop" {
  cluster            = roadstead_cluster.shop.id
  pod_security       = { enforce = "baseline" }
  maintenance_window = { days = ["saturday"], start = "02:00" }
  volume_snapshots   = { interval_seconds = 86400, before_deletion = true }
}
