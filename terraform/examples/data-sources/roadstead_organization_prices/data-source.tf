data "roadstead_organization_prices" "example" {}
