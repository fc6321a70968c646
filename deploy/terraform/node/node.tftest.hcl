variables {
  region     = "us-east"
  address    = "192.0.2.1"
  public_url = "https://us.example.net:8080"
  cluster = {
    peers              = ["192.0.2.1", "192.0.2.2"]
    package_url        = "https://packages.example/isochrone.deb"
    package_sha256     = "0000000000000000000000000000000000000000000000000000000000000000"
    admin_token_sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
    ssh_public_key     = "ssh-ed25519 AAAA"
    operator_cidrs     = ["198.51.100.0/24"]
  }
}

run "only_peers_and_operators_get_in_by_default" {
  assert {
    condition = toset([for rule in output.rules : "${rule.port}/${rule.protocol} ${join(",", rule.from)}"]) == toset([
      "7946/udp 192.0.2.1/32,192.0.2.2/32", "22/tcp 198.51.100.0/24", "9090/tcp 198.51.100.0/24",
    ])
    error_message = "Other rules than those for peers and operators."
  }
}

run "redis_clients_get_their_port" {
  variables {
    cluster = {
      peers              = ["192.0.2.1"]
      package_url        = "https://packages.example/isochrone.deb"
      package_sha256     = "0000000000000000000000000000000000000000000000000000000000000000"
      admin_token_sha256 = "0000000000000000000000000000000000000000000000000000000000000000"
      ssh_public_key     = "ssh-ed25519 AAAA"
      operator_cidrs     = ["198.51.100.0/24"]
      redis_cidrs        = ["10.0.0.0/8"]
    }
  }
  assert {
    condition     = output.rules.redis.port == 6379 && join(",", output.rules.redis.from) == "10.0.0.0/8"
    error_message = "redis_cidrs opens no port."
  }
}

# The Rust tests read the golden file as the daemon does.
run "the_node_file_is_the_golden_one" {
  assert {
    condition     = trimspace(yamldecode(output.cloud_init).write_files[0].content) == trimspace(file("golden.toml"))
    error_message = "The node file differs from golden.toml."
  }
}
