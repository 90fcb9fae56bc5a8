data "roadstead_organization_shard" "example" {}
