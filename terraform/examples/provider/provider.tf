terraform {
  required_version = ">= 1.11"
  required_providers {
    roadstead = {
      # Replace api.example.com with the address of your fleet's manager.
      source = "api.example.com/roadstead/roadstead"
    }
  }
}

# The address and the token come from `roadstead login`, or from ROADSTEAD_SERVER and ROADSTEAD_TOKEN_FILE.
provider "roadstead" {
  organization = "demo"
}
