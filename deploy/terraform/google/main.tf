# One daemon on Google Compute Engine: a fixed address, inbound rules and an Ubuntu machine.

terraform {
  required_providers {
    google = { source = "hashicorp/google", version = "~> 7.0" }
  }
}

module "node" {
  source     = "../node"
  region     = var.region
  address    = google_compute_address.this.address
  public_url = var.public_url
  cluster    = var.cluster
}

locals {
  google_region = regex("^(.+)-[a-z]$", var.zone)[0]
}

data "google_compute_subnetwork" "this" {
  name   = var.subnetwork
  region = local.google_region
}

resource "google_compute_address" "this" {
  name   = var.name
  region = local.google_region
}

resource "google_compute_firewall" "allow" {
  for_each      = module.node.rules
  name          = "${var.name}-${each.key}"
  network       = data.google_compute_subnetwork.this.network
  priority      = each.value.priority
  source_ranges = each.value.from
  target_tags   = [var.name]
  allow {
    protocol = each.value.protocol
    ports    = [each.value.port]
  }
}

# Google's default network lets in SSH from everywhere, and everything from inside.
resource "google_compute_firewall" "deny" {
  name          = "${var.name}-deny"
  network       = data.google_compute_subnetwork.this.network
  priority      = 4000
  source_ranges = ["0.0.0.0/0"]
  target_tags   = [var.name]
  deny {
    protocol = "all"
  }
}

resource "google_compute_instance" "this" {
  name         = var.name
  zone         = var.zone
  machine_type = var.machine_type
  tags         = [var.name]
  metadata     = { user-data = module.node.cloud_init }

  boot_disk {
    initialize_params {
      image = "ubuntu-os-cloud/ubuntu-2404-lts-amd64"
      type  = "pd-ssd"
      size  = var.disk_gb
    }
  }
  network_interface {
    subnetwork = data.google_compute_subnetwork.this.self_link
    access_config {
      nat_ip = google_compute_address.this.address
    }
  }
  # Replacing the machine would lose its data.
  lifecycle {
    ignore_changes = [boot_disk[0].initialize_params, metadata["user-data"]]
  }
}

output "address" {
  description = "The public address. It exists before the machine, so cluster.peers may hold it."
  value       = google_compute_address.this.address
}
