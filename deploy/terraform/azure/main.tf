# One daemon on Azure: a fixed address, inbound rules and an Ubuntu machine.

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.0" }
  }
}

module "node" {
  source     = "../node"
  region     = var.region
  address    = azurerm_public_ip.this.ip_address
  public_url = var.public_url
  cluster    = var.cluster
}

locals {
  # Azure's default rules let in everything from the virtual network.
  rules = merge(module.node.rules, { deny = { priority = 4000, protocol = "*", port = "*", from = ["0.0.0.0/0"] } })
}

resource "azurerm_public_ip" "this" {
  name                = var.name
  location            = var.location
  resource_group_name = var.resource_group
  allocation_method   = "Static"
  sku                 = "Standard"
}

resource "azurerm_network_security_group" "this" {
  name                = var.name
  location            = var.location
  resource_group_name = var.resource_group

  dynamic "security_rule" {
    for_each = local.rules
    content {
      name                       = security_rule.key
      priority                   = security_rule.value.priority
      direction                  = "Inbound"
      access                     = security_rule.key == "deny" ? "Deny" : "Allow"
      protocol                   = title(security_rule.value.protocol)
      source_address_prefixes    = security_rule.value.from
      source_port_range          = "*"
      destination_address_prefix = "*"
      destination_port_range     = security_rule.value.port
    }
  }
}

resource "azurerm_network_interface" "this" {
  name                = var.name
  location            = var.location
  resource_group_name = var.resource_group
  ip_configuration {
    name                          = "primary"
    subnet_id                     = var.subnet_id
    private_ip_address_allocation = "Dynamic"
    public_ip_address_id          = azurerm_public_ip.this.id
  }
}

resource "azurerm_network_interface_security_group_association" "this" {
  network_interface_id      = azurerm_network_interface.this.id
  network_security_group_id = azurerm_network_security_group.this.id
}

resource "azurerm_linux_virtual_machine" "this" {
  name                  = var.name
  location              = var.location
  resource_group_name   = var.resource_group
  size                  = var.machine_type
  network_interface_ids = [azurerm_network_interface_security_group_association.this.network_interface_id]
  admin_username        = "ubuntu"
  custom_data           = base64encode(module.node.cloud_init)

  admin_ssh_key {
    username   = "ubuntu"
    public_key = var.cluster.ssh_public_key
  }
  os_disk {
    caching              = "ReadOnly"
    storage_account_type = "Premium_LRS"
    disk_size_gb         = var.disk_gb
  }
  source_image_reference {
    publisher = "Canonical"
    offer     = "ubuntu-24_04-lts"
    sku       = "server"
    version   = "latest"
  }
  # Replacing the machine would lose its data.
  lifecycle {
    ignore_changes = [custom_data, admin_ssh_key]
  }
}

output "address" {
  description = "The public address. It exists before the machine, so cluster.peers may hold it."
  value       = azurerm_public_ip.this.ip_address
}
