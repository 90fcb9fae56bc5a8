resource "roadstead_cloud_account" "aws" {
  name     = "aws"
  role_arn = "arn:aws:iam::123456789012:role/roadstead"
}

variable "application_credential_secret" {
  type      = string
  ephemeral = true
}

resource "roadstead_cloud_account" "openstack" {
  name                             = "openstack"
  application_credential_id        = "7d1c0f5e9b2a4c6d8e3f1a0b5c7d9e2f"
  application_credential_secret_wo = var.application_credential_secret
}
