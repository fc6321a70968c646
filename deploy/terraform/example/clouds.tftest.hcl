# Every provider is a mock: no cloud is contacted.

mock_provider "aws" {
  mock_resource "aws_eip" { defaults = { public_ip = "192.0.2.1" } }
  mock_data "aws_region" { defaults = { region = "us-east-1" } }
}

mock_provider "google" {
  mock_resource "google_compute_address" { defaults = { address = "192.0.2.2" } }
}

mock_provider "azurerm" {
  mock_resource "azurerm_public_ip" {
    defaults = { ip_address = "192.0.2.3", id = "/subscriptions/0/resourceGroups/edge/providers/Microsoft.Network/publicIPAddresses/a" }
  }
  mock_resource "azurerm_network_interface" {
    defaults = { id = "/subscriptions/0/resourceGroups/edge/providers/Microsoft.Network/networkInterfaces/a" }
  }
  mock_resource "azurerm_network_security_group" {
    defaults = { id = "/subscriptions/0/resourceGroups/edge/providers/Microsoft.Network/networkSecurityGroups/a" }
  }
}

variables {
  cluster = {
    package_url        = "https://packages.example/isochrone.deb"
    package_sha256     = "0000000000000000000000000000000000000000000000000000000000000000"
    admin_token_sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
    ssh_public_key     = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
    operator_cidrs     = ["198.51.100.0/24"]
    client_cidrs       = ["10.0.0.0/8"]
    visitor_cidrs      = ["0.0.0.0/0"]
  }
  networks = {
    aws_subnet_id        = "subnet-0"
    google_subnetwork    = "default"
    azure_resource_group = "edge"
    azure_subnet_id      = "/subscriptions/0/resourceGroups/edge/providers/Microsoft.Network/virtualNetworks/a/subnets/a"
  }
}

run "three_machines_that_name_each_other_are_made_in_one_apply" {
  assert {
    condition     = output.addresses == { us-east = "192.0.2.1", eu-west = "192.0.2.2", ap-northeast = "192.0.2.3" }
    error_message = "A module does not give its fixed address."
  }
}

run "a_site_gets_a_latency_record_with_a_health_check" {
  module {
    source = "../aws"
  }
  variables {
    name   = "isochrone-us-east"
    region = "us-east"
    cluster = {
      peers              = ["192.0.2.1"]
      package_url        = "https://packages.example/isochrone.deb"
      package_sha256     = "0000000000000000000000000000000000000000000000000000000000000000"
      admin_token_sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
      ssh_public_key     = "ssh-ed25519 AAAA"
      operator_cidrs     = ["198.51.100.0/24"]
      visitor_cidrs      = ["0.0.0.0/0"]
    }
    subnet_id = "subnet-0"
    sites     = { "shop.example" = "Z0" }
  }
  assert {
    condition     = aws_route53_record.site["shop.example"].health_check_id == aws_route53_health_check.site["shop.example"].id
    error_message = "The record does not follow its health check."
  }
  assert {
    condition     = one(aws_route53_record.site["shop.example"].latency_routing_policy).region == "us-east-1"
    error_message = "The record is not for the machine's region."
  }
}
