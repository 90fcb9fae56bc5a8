variable "fleet_client_secret" {
  type      = string
  ephemeral = true
}

resource "roadstead_fleet_identity_provider" "this" {
  issuer       = "https://login.example.com"
  client_id    = "roadstead"
  secret_wo    = var.fleet_client_secret
  staff_groups = { sre = "operator", helpdesk = "support" }
}
