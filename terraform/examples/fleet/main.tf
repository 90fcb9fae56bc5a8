# Joins machines to the fleet as cells, and lists the fleet's members. It needs an operator's token, and SSH access as
# root to machines that have the Roadstead package.
#
#   terraform -chdir=terraform/examples/fleet init
#   terraform -chdir=terraform/examples/fleet apply -var 'cells={a1={zone="a",address="192.0.2.1"}}'

terraform {
  required_version = ">= 1.11"
  required_providers {
    roadstead = {
      # Replace api.example.com with the address of your fleet's manager.
      source = "api.example.com/roadstead/roadstead"
    }
  }
}

variable "cells" {
  description = "Zone and address of each cell's machine, by the name of the cell."
  type        = map(object({ zone = string, address = string }))
  default     = {}
}

ephemeral "roadstead_enrollment_token" "cell" {
  for_each = var.cells
  role     = "cell"
  zone     = each.value.zone
  host     = each.key

  # The provisioner uses the token before the apply ends.
  revoke_on_close = true
}

resource "terraform_data" "join" {
  for_each         = var.cells
  triggers_replace = each.value

  provisioner "remote-exec" {
    inline = ["${ephemeral.roadstead_enrollment_token.cell[each.key].command} --name ${each.key}"]

    connection {
      host = each.value.address
    }
  }
}

data "roadstead_fleet_members" "all" {
  depends_on = [terraform_data.join]
}

output "online_cells" {
  description = "Address of each cell that is online."
  value = {
    for member in data.roadstead_fleet_members.all.members :
    member.name => member.address if member.role == "cell" && member.online
  }
}
