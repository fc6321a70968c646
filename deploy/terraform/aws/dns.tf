# For each site, a latency record in Route 53 that lasts while this daemon can serve the site.

data "aws_region" "this" {}

resource "aws_route53_health_check" "site" {
  for_each          = var.sites
  type              = "HTTP"
  ip_address        = aws_eip.this.public_ip
  port              = 80
  fqdn              = each.key # the Host header
  resource_path     = "/.well-known/isochrone/health"
  request_interval  = 10
  failure_threshold = 2
  tags              = { Name = "${var.name} ${each.key}" }

  lifecycle {
    precondition {
      condition     = contains(try(var.cluster.visitor_cidrs, []), "0.0.0.0/0")
      error_message = "Route 53 checks port 80 from many networks: add 0.0.0.0/0 to cluster.visitor_cidrs."
    }
  }
}

resource "aws_route53_record" "site" {
  for_each        = var.sites
  zone_id         = each.value
  name            = each.key
  type            = "A"
  ttl             = 30
  records         = [aws_eip.this.public_ip]
  set_identifier  = var.name
  health_check_id = aws_route53_health_check.site[each.key].id

  latency_routing_policy {
    region = data.aws_region.this.region
  }
}
