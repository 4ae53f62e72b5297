"""Valid requests for the HTTP APIs of Nacos and Eureka, which `extreme_requests` inflates.

A node never connects to the addresses of these instances, because both protocols use heartbeats.
"""

import json
from typing import Any, Final
from urllib.parse import quote

_CONFIG: Final = ("GET", "POST", "DELETE")
_NAMING: Final = {
    "instance": ("GET", "POST", "PUT", "PATCH", "DELETE"),
    "instance/beat": ("PUT",),
    **dict.fromkeys(("instance/list", "service/list", "operator/metrics"), ("GET",)),
}
EUREKA_REGISTER: Final = "/eureka/apps/{app}"
# By path. The nodes build their own tables only when they start.
PROTOCOL_METHODS: Final[dict[str, tuple[str, ...]]] = {
    **{f"/nacos/v{number}/ns/{path}": methods for number in (1, 2) for path, methods in _NAMING.items()},
    **dict.fromkeys(("/nacos/v1/cs/configs", "/nacos/v2/cs/config"), _CONFIG),
    **dict.fromkeys(("/nacos/v3/client/cs/config", "/nacos/v3/client/ns/instance/list"), ("GET",)),
    **dict.fromkeys(("/nacos/prometheus", "/nacos/prometheus/namespaceId/{name}"), ("GET",)),
    **dict.fromkeys(("/nacos/v1/auth/login", "/nacos/v1/auth/users/login"), ("POST",)),
    **dict.fromkeys(("/nacos/v3/auth/user/login", "/nacos/v1/cs/configs/listener"), ("POST",)),
    "/nacos/v3/client/ns/instance": ("POST", "DELETE"),
    **dict.fromkeys(("/eureka/apps", "/eureka/apps/delta", "/eureka/vips/{name}"), ("GET",)),
    EUREKA_REGISTER: ("GET", "POST"),
    "/eureka/apps/{app}/i": ("GET", "PUT", "DELETE"),
    "/eureka/apps/{app}/i/status": ("PUT", "DELETE"),
    "/eureka/apps/{app}/i/metadata": ("PUT",),
}


def eureka_instance(name: str) -> dict[str, Any]:
    instance = {"app": name, "instanceId": "i", "hostName": "h", "ipAddr": "127.0.0.1", "vipAddress": name}
    return {
        "instance": instance | {"metadata": {"k": "v"}, "dataCenterInfo": {"@class": "c", "name": "MyOwn"}}
    }


def valid_form(path: str, name: str) -> dict[str, Any]:
    """Return the parameters for any path but that of Eureka's registration."""
    if path.startswith("/eureka/"):
        return {"value": "UP"}
    if "/auth/" in path:
        return {"username": "u", "password": "p"}
    if path.endswith("/listener"):
        return {"Listening-Configs": [f"{name}\x02g\x02"]}
    if "/cs/" in path:
        return {"dataId": name, "group": "g", "content": "a", "type": "text", "tenant": "public"}
    instance = {"ip": "127.0.0.1", "port": 1, "metadata": {"k": "v"}}
    fields = {"beat": instance} if path.endswith("/beat") else instance | {"clusters": "DEFAULT"}
    return {"serviceName": name, "groupName": "g", "pageSize": 20} | fields


def encode_form(form: object) -> str:
    """Encode parameters as Nacos's clients do: listeners as lines, and other structures as JSON."""
    pairs = []
    for key, value in form.items() if isinstance(form, dict) else [("form", form)]:
        if isinstance(value, list):
            text = "".join(f"{line}\x01" for line in value)
        else:
            text = value if isinstance(value, str) else json.dumps(value)
        pairs.append(f"{key}={quote(text, safe='@', errors='surrogatepass')}")
    return "&".join(pairs)
