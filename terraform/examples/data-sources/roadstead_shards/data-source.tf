data "roadstead_shards" "example" {}
