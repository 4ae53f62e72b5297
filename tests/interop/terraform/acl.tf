# Only for a cluster with ACLs enabled.
resource "consul_acl_policy" "app" {
  name        = "app"
  description = "Release ${var.release}"
  rules       = "key_prefix \"app/\" { policy = \"read\" }"
}

resource "consul_acl_policy" "catalog" {
  name        = "catalog"
  datacenters = ["dc1"]
  rules       = "node_prefix \"\" { policy = \"read\" }"
}

resource "consul_acl_role" "app" {
  name        = "app"
  description = "Release ${var.release}"
  policies    = [consul_acl_policy.app.id]

  service_identities {
    service_name = "web"
  }
  node_identities {
    node_name  = "db-host"
    datacenter = "dc1"
  }
}

resource "consul_acl_token" "app" {
  description = "Release ${var.release}"
  policies    = [consul_acl_policy.catalog.name]
  roles       = [consul_acl_role.app.name]

  templated_policies {
    template_name = "builtin/service"

    template_variables {
      name = "api"
    }
  }
}

resource "consul_acl_token_policy_attachment" "anonymous" {
  token_id = "00000000-0000-0000-0000-000000000002"
  policy   = consul_acl_policy.catalog.name
}

resource "consul_acl_auth_method" "jobs" {
  name          = "jobs"
  type          = "jwt"
  max_token_ttl = "${var.release}h0m0s"
  config_json = jsonencode({
    JWKSURL        = "https://127.0.0.1:4646/.well-known/jwks.json"
    BoundAudiences = ["consul.io"]
    ClaimMappings  = { job = "job" }
  })
}

resource "consul_acl_binding_rule" "jobs" {
  auth_method = consul_acl_auth_method.jobs.name
  description = "Release ${var.release}"
  selector    = "\"job\" in value"
  bind_type   = "service"
  bind_name   = "$${value.job}"
}

data "consul_acl_policy" "read_only" {
  name = "builtin/global-read-only"
}

resource "consul_acl_role" "auditor" {
  name = "auditor"

  lifecycle {
    ignore_changes = [policies]
  }
}

resource "consul_acl_role_policy_attachment" "auditor" {
  role_id = consul_acl_role.auditor.id
  policy  = data.consul_acl_policy.read_only.name
}

data "consul_acl_token_secret_id" "app" {
  accessor_id = consul_acl_token.app.id
}

output "secret" {
  value     = data.consul_acl_token_secret_id.app.secret_id
  sensitive = true
}
