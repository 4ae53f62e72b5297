# The provider and the state backend take their address and token from CONSUL_HTTP_ADDR and CONSUL_HTTP_TOKEN.
terraform {
  required_providers {
    consul = { source = "hashicorp/consul" }
  }
  backend "consul" {
    path = "terraform/state"
  }
}

variable "release" {
  type = number
}

resource "consul_keys" "app" {
  key {
    path   = "app/release"
    value  = var.release
    flags  = 7
    delete = true
  }
}

resource "consul_key_prefix" "settings" {
  path_prefix = "app/settings/"
  subkeys     = { "pool/size" = 10 * var.release, "greeting" = "grüß dich", "only-in-${var.release}" = "" }
}

resource "consul_node" "db" {
  name    = "db-host"
  address = "127.0.0.9"
  meta    = { rack = "r${var.release}" }
}

resource "consul_service" "db" {
  name    = "db"
  node    = consul_node.db.name
  port    = 5432
  tags    = ["v${var.release}"]
  meta    = { engine = "postgres" }
  weights = { passing = 3, warning = 2 }

  check {
    check_id = "db:http"
    name     = "HTTP"
    status   = "passing"
    http     = "http://127.0.0.9:8008/health"
    method   = "GET"
    interval = "10s"
    timeout  = "1s"

    header {
      name  = "Accept"
      value = ["text/plain"]
    }
  }
}

resource "consul_prepared_query" "db" {
  name         = "nearest-db"
  service      = consul_service.db.name
  only_passing = true
  near         = "_agent"
  tags         = ["v${var.release}"]

  dns {
    ttl = "30s"
  }
}

resource "consul_prepared_query" "template" {
  name    = "any-"
  service = "$${match(1)}"

  template {
    type   = "name_prefix_match"
    regexp = "^any-(.*)$"
  }
}

resource "consul_config_entry" "proxies" {
  kind        = "proxy-defaults"
  name        = "global"
  config_json = jsonencode({ Config = { protocol = "http" }, Expose = {}, MeshGateway = {}, TransparentProxy = {}, AccessLogs = {} })
}

resource "consul_config_entry" "api" {
  kind        = "service-defaults"
  name        = "api"
  config_json = jsonencode({ Protocol = "http", Expose = {}, MeshGateway = {}, TransparentProxy = {} })
}

resource "consul_config_entry" "mesh" {
  kind        = "mesh"
  name        = "mesh"
  config_json = jsonencode({ TransparentProxy = { MeshDestinationsOnly = true } })
}

resource "consul_config_entry" "failover" {
  kind = "service-resolver"
  name = consul_config_entry.api.name
  config_json = jsonencode({
    ConnectTimeout = "5s"
    Failover       = { "*" = { Targets = [{ Service = "api-standby" }] } }
  })
  depends_on = [consul_config_entry.proxies]
}

resource "consul_config_entry_service_defaults" "web" {
  name     = "web"
  protocol = "http"

  # The provider always reads these blocks back, so a plan is empty only if they are given.
  expose {
    checks = false
  }
  mesh_gateway {
    mode = "none"
  }
  transparent_proxy {
    outbound_listener_port = 0
    dialed_directly        = false
  }
}

resource "consul_config_entry_service_resolver" "web" {
  name            = consul_config_entry_service_defaults.web.name
  default_subset  = "v1"
  connect_timeout = "${var.release}s"
  request_timeout = "15s"

  subsets {
    name         = "v1"
    filter       = "Service.Meta.version == v1"
    only_passing = true
  }
  subsets {
    name         = "v2"
    filter       = "Service.Meta.version == v2"
    only_passing = true
  }
}

resource "consul_config_entry_service_splitter" "web" {
  name = consul_config_entry_service_resolver.web.name

  splits {
    weight         = 100 - 10 * var.release
    service        = "web"
    service_subset = "v1"
  }
  splits {
    weight         = 10 * var.release
    service        = "web"
    service_subset = "v2"
  }
}

resource "consul_config_entry_service_router" "web" {
  name = consul_config_entry_service_splitter.web.name

  routes {
    match {
      http {
        path_prefix = "/api"
      }
    }
    destination {
      service         = consul_config_entry.api.name
      request_timeout = "5s"
      idle_timeout    = "1m0s"
      num_retries     = var.release
      retry_on        = ["reset"]

      request_headers {
        add = { "x-release" = var.release }
      }
    }
  }
}

data "consul_keys" "app" {
  depends_on = [consul_keys.app]

  key {
    name = "release"
    path = "app/release"
  }
}

data "consul_key_prefix" "settings" {
  depends_on  = [consul_key_prefix.settings]
  path_prefix = "app/settings/"
}

data "consul_service" "db" {
  depends_on = [consul_service.db]
  name       = "db"
}

data "consul_service_health" "db" {
  depends_on = [consul_service.db]
  name       = "db"
}

data "consul_nodes" "all" {
  depends_on = [consul_node.db]
}

data "consul_agent_config" "node" {}

data "consul_datacenters" "all" {}

data "consul_autopilot_health" "servers" {}

data "consul_services" "all" {
  depends_on = [consul_service.db]
}

data "consul_config_entry" "api" {
  kind = consul_config_entry.api.kind
  name = trimprefix(consul_config_entry.api.id, "service-defaults-")
}

output "read" {
  value = {
    release     = data.consul_keys.app.var.release
    pool        = data.consul_key_prefix.settings.subkeys["pool/size"]
    tags        = data.consul_service.db.service[0].tags
    healthy     = length(data.consul_service_health.db.results)
    nodes       = sort(data.consul_nodes.all.node_names)
    datacenter  = data.consul_agent_config.node.datacenter
    datacenters = data.consul_datacenters.all.datacenters
    services    = sort(data.consul_services.all.names)
    servers     = length(data.consul_autopilot_health.servers.servers)
    protocol    = jsondecode(data.consul_config_entry.api.config_json).Protocol
  }
}
