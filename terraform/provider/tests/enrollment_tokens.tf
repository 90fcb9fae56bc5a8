# The configuration of `enrollment_tokens_are_kept_after_use_and_expiry`.

terraform {
  required_providers {
    roadstead = {
      source = "api.example.com/roadstead/roadstead"
    }
  }
}

variable "cells" {
  description = "Zone of each cell, by the name of the cell and its machine."
  type        = map(string)
  default     = { a1 = "a", a2 = "a", b1 = "b" }
}

resource "roadstead_enrollment_token" "cell" {
  for_each = var.cells
  role     = "cell"
  zone     = each.value
  host     = each.key
}

data "roadstead_fleet_members" "all" {}

output "join_commands" {
  description = "Command to run as root on each cell's machine."
  value       = { for name, token in roadstead_enrollment_token.cell : name => "${token.command} --name ${name}" }
  sensitive   = true
}

output "online_cells" {
  description = "Address of each cell that is online."
  value = {
    for member in data.roadstead_fleet_members.all.members :
    member.name => member.address if member.role == "cell" && member.online
  }
}
