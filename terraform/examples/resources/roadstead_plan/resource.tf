resource "roadstead_plan" "team" {
  name   = "team"
  limits = { clusters = 10, machines = 50, max_links = 30 }

  prices = {
    currency                  = "EUR"
    control_plane_active_hour = 0.05
    replicated_active_hour    = 0.12
    dedicated_cell_hour       = 0.3
    machine_hour              = 0.04
  }
}
