data "roadstead_retained_volumes" "example" {}
