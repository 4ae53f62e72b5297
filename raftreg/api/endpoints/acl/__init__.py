"""/v1/acl: tokens, policies, roles, auth methods and login."""

from collections.abc import Mapping

from raftreg.api.context import Handler
from raftreg.api.endpoints.acl import auth_methods, binding_rules, bootstrap, login, policies, roles, tokens
from raftreg.api.endpoints.acl.validation import on, refuse

_LEGACY_HANDLER = on(bootstrap.refuse_legacy)
_TOKEN: Mapping[str, Handler] = {
    "GET": on(tokens.get_one),
    "PUT": on(tokens.put),
    "DELETE": on(tokens.delete),
}

# Path under /v1/acl -> who authorizes the request (see `routes.Route`), and the handlers in Allow header order.
PATHS: Mapping[str, tuple[str, Mapping[str, Handler]]] = {
    "bootstrap": ("open", {"PUT": bootstrap.put_bootstrap}),
    "login": ("open", {"POST": on(login.post_login)}),
    "logout": ("open", {"POST": on(login.post_logout)}),
    "replication": ("open", {"GET": on(bootstrap.get_replication)}),
    "policies": ("registry", {"GET": on(policies.get_list)}),
    "policy": ("registry", {"PUT": on(policies.put)}),
    "policy/{id...}": (
        "registry",
        {"GET": on(policies.get_one), "PUT": on(policies.put), "DELETE": on(policies.delete)},
    ),
    "policy/name/{name...}": ("registry", {"GET": on(policies.get_named)}),
    "roles": ("registry", {"GET": on(roles.get_list)}),
    "role": ("registry", {"PUT": on(roles.put)}),
    "role/{id...}": (
        "registry",
        {"GET": on(roles.get_one), "PUT": on(roles.put), "DELETE": on(roles.delete)},
    ),
    "role/name/{name...}": ("registry", {"GET": on(roles.get_named)}),
    "templated-policies": ("registry", {"GET": on(policies.get_templates)}),
    "templated-policy/name/{name...}": ("registry", {"GET": on(policies.get_template)}),
    "templated-policy/preview/{name...}": ("registry", {"POST": on(policies.post_preview)}),
    "binding-rules": ("registry", {"GET": on(binding_rules.get_list)}),
    "binding-rule": ("registry", {"PUT": on(binding_rules.put)}),
    "binding-rule/{id...}": (
        "registry",
        {"GET": on(binding_rules.get_one), "PUT": on(binding_rules.put), "DELETE": on(binding_rules.delete)},
    ),
    "auth-methods": ("registry", {"GET": on(auth_methods.get_list)}),
    "auth-method": ("registry", {"PUT": on(auth_methods.put)}),
    "auth-method/{name...}": (
        "registry",
        {"GET": on(auth_methods.get_one), "PUT": on(auth_methods.put), "DELETE": on(auth_methods.delete)},
    ),
    "tokens": ("registry", {"GET": on(tokens.get_list)}),
    "token": ("registry", {"PUT": on(tokens.put)}),
    "token/self": ("open", {"GET": on(tokens.get_self)}),
    "token/{id...}": ("registry", _TOKEN),
    "token/{id...}/clone": ("registry", {"PUT": on(tokens.clone)}),
    "create": ("open", {"PUT": _LEGACY_HANDLER}),
    "update": ("open", {"PUT": _LEGACY_HANDLER}),
    "destroy/{id...}": ("open", {"PUT": _LEGACY_HANDLER}),
    "info/{id...}": ("open", {"GET": _LEGACY_HANDLER}),
    "clone/{id...}": ("open", {"PUT": _LEGACY_HANDLER}),
    "list": ("open", {"GET": _LEGACY_HANDLER}),
    "rules/translate": ("open", {"POST": _LEGACY_HANDLER}),
    "rules/translate/{id...}": ("open", {"GET": _LEGACY_HANDLER}),
}

__all__ = ["PATHS", "refuse"]
