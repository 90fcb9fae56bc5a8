# Creates a cluster with nodes, a namespace and a Helm release in one apply. No credential is in the state.

terraform {
  required_version = ">= 1.11"
  required_providers {
    roadstead = {
      # Replace api.example.com with the address of your fleet's manager.
      source = "api.example.com/roadstead/roadstead"
    }
    kubernetes = {
      source  = "hashicorp/kubernetes"
      version = ">= 2.35"
    }
    helm = {
      source  = "hashicorp/helm"
      version = ">= 3.0"
    }
  }
}

provider "roadstead" {
  organization = "demo"
}

module "shop" {
  source     = "api.example.com/roadstead/cluster/roadstead"
  name       = "shop"
  node_pools = { workers = { size = 1 } }
}

# The token is valid for 15 minutes. The module's `id` is ready only when the nodes are, so none of that time is lost.
ephemeral "roadstead_cluster_credentials" "shop" {
  cluster = module.shop.id
}

provider "kubernetes" {
  host                   = ephemeral.roadstead_cluster_credentials.shop.host
  tls_server_name        = ephemeral.roadstead_cluster_credentials.shop.tls_server_name
  cluster_ca_certificate = ephemeral.roadstead_cluster_credentials.shop.cluster_ca_certificate
  token                  = ephemeral.roadstead_cluster_credentials.shop.token
}

provider "helm" {
  kubernetes = {
    host                   = ephemeral.roadstead_cluster_credentials.shop.host
    tls_server_name        = ephemeral.roadstead_cluster_credentials.shop.tls_server_name
    cluster_ca_certificate = ephemeral.roadstead_cluster_credentials.shop.cluster_ca_certificate
    token                  = ephemeral.roadstead_cluster_credentials.shop.token
  }
}

resource "kubernetes_namespace_v1" "web" {
  metadata {
    name = "web"
  }
}

resource "helm_release" "podinfo" {
  name       = "podinfo"
  namespace  = kubernetes_namespace_v1.web.metadata[0].name
  repository = "https://stefanprodan.github.io/podinfo"
  chart      = "podinfo"
}
