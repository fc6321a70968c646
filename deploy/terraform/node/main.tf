# What a daemon's machine needs in any cloud: its cloud-init document and its inbound rules. Creates no resources.

terraform {
  required_version = ">= 1.7"
}

variable "region" {
  description = "The daemon's region, as in its certificate."
  type        = string
}

variable "address" {
  description = "The machine's public IPv4 address."
  type        = string
}

variable "public_url" {
  description = "Where clients reach this daemon's API, such as https://eu.example.net:8080. /v1/regions lists it."
  type        = string
  default     = ""
}

variable "cluster" {
  description = "What all daemons share. docs/terraform.md explains the fields."
  type = object({
    name               = optional(string, "isochrone")
    peers              = list(string)
    package_url        = string
    package_sha256     = string
    admin_token_sha256 = string
    ssh_public_key     = string
    operator_cidrs     = list(string)
    client_cidrs       = optional(list(string), [])
    visitor_cidrs      = optional(list(string), [])
    redis_cidrs        = optional(list(string), [])
    settings           = optional(string, "")
  })

  validation {
    condition     = length(var.cluster.peers) > 0
    error_message = "peers needs the addresses of all daemons: without any, each would found a cluster of its own."
  }
  validation {
    condition     = alltrue([for sum in [var.cluster.package_sha256, var.cluster.admin_token_sha256] : can(regex("^[0-9a-fA-F]{64}$", sum))])
    error_message = "package_sha256 and admin_token_sha256 must be 64 hexadecimal digits each."
  }
  validation {
    condition     = alltrue([for cidr in concat(var.cluster.operator_cidrs, var.cluster.client_cidrs, var.cluster.visitor_cidrs, var.cluster.redis_cidrs) : can(cidrnetmask(cidr))])
    error_message = "Ranges must be IPv4, such as 198.51.100.0/24."
  }
}

locals {
  rules = {
    peer        = { priority = 100, protocol = "udp", port = 7946, from = [for peer in var.cluster.peers : "${peer}/32"] }
    ssh         = { priority = 110, protocol = "tcp", port = 22, from = var.cluster.operator_cidrs }
    admin       = { priority = 120, protocol = "tcp", port = 9090, from = var.cluster.operator_cidrs }
    api         = { priority = 130, protocol = "tcp", port = 8080, from = var.cluster.client_cidrs }
    api-quic    = { priority = 140, protocol = "udp", port = 8080, from = var.cluster.client_cidrs }
    proxy-http  = { priority = 150, protocol = "tcp", port = 80, from = var.cluster.visitor_cidrs }
    proxy-https = { priority = 160, protocol = "tcp", port = 443, from = var.cluster.visitor_cidrs }
    proxy-quic  = { priority = 170, protocol = "udp", port = 443, from = var.cluster.visitor_cidrs }
    redis       = { priority = 180, protocol = "tcp", port = 6379, from = var.cluster.redis_cidrs }
  }

  node_file = templatefile("${path.module}/isochrone.toml.tftpl", { region = var.region, address = var.address, public_url = var.public_url, cluster = var.cluster })

  install = <<-SH
    curl -fsSL --retry 10 --retry-all-errors -o /var/cache/isochrone.deb "$1"
    echo "$2  /var/cache/isochrone.deb" | sha256sum --check
    apt-get -o DPkg::Lock::Timeout=300 install -y /var/cache/isochrone.deb
  SH
}

output "rules" {
  description = "Inbound rules by name. One without sources is left out, since a cloud may read an empty list as everybody."
  value       = { for name, rule in local.rules : name => rule if length(rule.from) > 0 }
}

output "cloud_init" {
  description = "Installs the package and the node file. It holds no private key, and starts no daemon."
  value = "#cloud-config\n${yamlencode({
    ssh_authorized_keys = [var.cluster.ssh_public_key]
    write_files         = [{ path = "/etc/isochrone/isochrone.toml", content = local.node_file }]
    runcmd              = [["sh", "-euc", local.install, "install", var.cluster.package_url, var.cluster.package_sha256]]
  })}"
}
