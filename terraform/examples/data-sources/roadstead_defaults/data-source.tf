data "roadstead_defaults" "example" {}
