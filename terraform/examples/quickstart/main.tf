# Creates a cluster and a node pool on the fleet started by `cargo xtask up`:
#
#   cargo xtask terraform
#   SSL_CERT_FILE=$PWD/.roadstead/fleet-ca.pem terraform -chdir=terraform/examples/quickstart init
#   terraform -chdir=terraform/examples/quickstart apply
#   roadstead cluster kubeconfig quickstart --org demo --merge
#
# If no credentials are configured, the provider uses the fleet's from `.roadstead` in a parent directory.

terraform {
  required_providers {
    roadstead = {
      source = "127.0.0.1:8443/roadstead/roadstead"
    }
  }
}

provider "roadstead" {
  organization = "demo"
}

variable "machines" {
  description = "Number of machines in the node pool. Local machines require root on the fleet's host."
  type        = number
  default     = 1
}

resource "roadstead_cluster" "quickstart" {
  name   = "quickstart"
  labels = { made-by = "terraform" }
}

resource "roadstead_node_pool" "workers" {
  cluster = roadstead_cluster.quickstart.id
  name    = "workers"
  size    = var.machines
}
