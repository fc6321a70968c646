# One daemon on Amazon EC2: a fixed address, inbound rules and an Ubuntu machine.

terraform {
  required_providers {
    aws = { source = "hashicorp/aws", version = "~> 6.0" }
  }
}

module "node" {
  source     = "../node"
  region     = var.region
  address    = aws_eip.this.public_ip
  public_url = var.public_url
  cluster    = var.cluster
}

data "aws_subnet" "this" {
  id = var.subnet_id
}

data "aws_ami" "ubuntu" {
  most_recent = true
  owners      = ["099720109477"] # Canonical
  filter {
    name   = "name"
    values = ["ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-*"]
  }
}

resource "aws_eip" "this" {
  domain = "vpc"
  tags   = { Name = var.name }
}

resource "aws_security_group" "this" {
  name   = var.name
  vpc_id = data.aws_subnet.this.vpc_id

  dynamic "ingress" {
    for_each = module.node.rules
    content {
      description = ingress.key
      protocol    = ingress.value.protocol
      from_port   = ingress.value.port
      to_port     = ingress.value.port
      cidr_blocks = ingress.value.from
    }
  }
  egress {
    protocol    = "-1"
    from_port   = 0
    to_port     = 0
    cidr_blocks = ["0.0.0.0/0"]
  }
}

resource "aws_instance" "this" {
  ami                    = data.aws_ami.ubuntu.id
  instance_type          = var.machine_type
  subnet_id              = var.subnet_id
  vpc_security_group_ids = [aws_security_group.this.id]
  user_data              = module.node.cloud_init
  tags                   = { Name = var.name }

  root_block_device {
    volume_type = "gp3"
    volume_size = var.disk_gb
    encrypted   = true
  }
  metadata_options {
    http_tokens = "required"
  }
  # Replacing the machine would lose its data.
  lifecycle {
    ignore_changes = [ami, user_data]
  }
}

resource "aws_eip_association" "this" {
  allocation_id = aws_eip.this.id
  instance_id   = aws_instance.this.id
}

output "address" {
  description = "The public address. It exists before the machine, so cluster.peers may hold it."
  value       = aws_eip.this.public_ip
}
