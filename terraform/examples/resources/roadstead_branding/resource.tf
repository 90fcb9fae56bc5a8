resource "roadstead_branding" "this" {
  name         = "Acme Kubernetes"
  accent_color = "#7a4fc0"
  support_url  = "mailto:help@example.com"
  status_url   = "https://status.example.com"
}
