# Three regions, one in each cloud, in networks that exist already. See docs/terraform.md.

terraform {
  required_providers {
    aws     = { source = "hashicorp/aws" }
    google  = { source = "hashicorp/google" }
    azurerm = { source = "hashicorp/azurerm" }
  }
}

provider "aws" {
  region = "us-east-1"
}

provider "google" {}

provider "azurerm" {
  features {}
}

variable "cluster" {
  description = "What all daemons share, without peers; ../node has its type."
  type        = any
}

variable "networks" {
  description = "Where the machines go."
  type        = object({ aws_subnet_id = string, google_subnetwork = string, azure_resource_group = string, azure_subnet_id = string })
}

locals {
  addresses = { us-east = module.us_east.address, eu-west = module.eu_west.address, ap-northeast = module.ap_northeast.address }
  cluster   = merge(var.cluster, { peers = values(local.addresses) })
}

module "us_east" {
  source    = "../aws"
  name      = "isochrone-us-east"
  region    = "us-east"
  cluster   = local.cluster
  subnet_id = var.networks.aws_subnet_id
}

module "eu_west" {
  source     = "../google"
  name       = "isochrone-eu-west"
  region     = "eu-west"
  cluster    = local.cluster
  zone       = "europe-west1-b"
  subnetwork = var.networks.google_subnetwork
}

module "ap_northeast" {
  source         = "../azure"
  name           = "isochrone-ap-northeast"
  region         = "ap-northeast"
  cluster        = local.cluster
  location       = "japaneast"
  resource_group = var.networks.azure_resource_group
  subnet_id      = var.networks.azure_subnet_id
}

output "addresses" {
  description = "The machines' public addresses, by region."
  value       = local.addresses
}
