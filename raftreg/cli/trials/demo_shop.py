"""The sample data of `raftreg demo`: the services, settings and steady activity of a small online shop."""

import base64
import itertools
import json
import math
from collections.abc import Callable
from typing import Final

from raftreg.cli.common.transport import Client
from raftreg.client.keys.authors import author_headers

# Service -> (port, tags, version of each instance). These instances are only registered: they have addresses that are
# reserved for documentation, and TTL checks whose heartbeats the demo sends.
_SERVICES: Final = {
    "gateway": (443, ["public"], ["3.2.0"] * 2),
    "catalog": (8080, ["api"], ["1.8.1"] * 3),
    "cart": (8080, ["api"], ["2.0.4"] * 3),
    "payment": (8443, ["api", "pci"], ["1.4.2"] * 3 + ["1.5.0"]),
    "search": (9200, ["api"], ["7.1.0"] * 3),
    "mailer": (2525, ["worker"], ["0.9.3"] * 2),
}
_FLAPPING_ID: Final = "search-2"
_IN_MAINTENANCE: Final = "cart-3"
_FLAP_STATES: Final = (
    ("warning", "responses take 1.8 s"),
    ("critical", "timed out after 5 s"),
    ("passing", "ready"),
    ("passing", "ready"),
)
_CANARY: Final = (
    {"Kind": "service-defaults", "Protocol": "http"},
    {
        "Kind": "service-resolver",
        "DefaultSubset": "stable",
        "Subsets": {
            "stable": {"Filter": 'Service.Meta.version == "1.4.2"'},
            "canary": {"Filter": 'Service.Meta.version == "1.5.0"'},
        },
    },
    {
        "Kind": "service-splitter",
        "Splits": [{"Weight": 90, "ServiceSubset": "stable"}, {"Weight": 10, "ServiceSubset": "canary"}],
    },
)
_RULES: Final = {
    "config/": {},
    "config/gateway/": {"Format": "yaml"},
    "config/payment/": {
        "Format": "json",
        "Schema": {"properties": {"timeout_ms": {"type": "integer", "minimum": 100}}},
    },
    "config/search/": {"Format": "toml"},
}
_PAYMENT_KEY: Final = "config/payment/settings.json"
_LOCK: Final = "locks/mailer/leader"
_PAYMENT_IDS: Final = ("payment-1", "payment-2", "payment-3", "payment-4")
_STEP_WAIT: Final = "8s"
_PROVIDER_LATENCY_MS: Final = 800  # A payment instance with a shorter timeout fails its check.
# (timeout in milliseconds, reason), repeated in this order. The second rollout aborts itself.
_ROLLOUTS: Final = (
    (1500, "try a shorter timeout"),
    (200, "try a much shorter timeout"),
    (2500, "allow for the weekend's peak"),
)


def _payment(timeout_ms: int, retries: int) -> str:
    settings = {"timeout_ms": timeout_ms, "retries": retries, "currencies": ["EUR", "USD", "CNY"]}
    return json.dumps(settings, indent=2) + "\n"


def _payment_problem(settings: bytes) -> str:
    """Return why an instance fails with these settings, or "". A visitor may have edited them."""
    try:
        is_too_short = json.loads(settings)["timeout_ms"] < _PROVIDER_LATENCY_MS
    except (ValueError, KeyError, TypeError):
        return "the settings have no valid timeout_ms"
    return "requests to the card provider time out" if is_too_short else ""


# (key, value, who, why), oldest first
_WRITES: Final = (
    ("config/cart/max-items", "50", "deploy", "first release"),
    (
        "config/gateway/limits.yaml",
        "rate: 200\nburst: 400\nexempt:\n  - /health\n",
        "deploy",
        "first release",
    ),
    ("config/search/index.toml", '[index]\nshards = 3\nrefresh = "1s"\n', "deploy", "first release"),
    (_PAYMENT_KEY, _payment(2000, 2), "deploy", "first release"),
    (_PAYMENT_KEY, _payment(3000, 2), "payments-team", "the card provider is slow at peak times"),
    ("config/gateway/limits.yaml", "rate: 500\nburst: 800\nexempt:\n  - /health\n", "on-call", "summer sale"),
    ("config/cart/max-items", "100", "cart-team", "allow bulk orders"),
    (_PAYMENT_KEY, _payment(300, 5), "payments-team", "fail faster, retry more often"),
)


class Shop:
    """Fills a cluster with sample data, and keeps changing it for as long as `step` is called."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._sessions: list[str] = []  # of the two instances that compete for the lock
        self._heartbeat_ids: list[str] = []  # the instances with steady heartbeats
        self._rounds: dict[Callable[[int], None], int] = {}
        self._rollouts = itertools.cycle(_ROLLOUTS)

    def fill(self) -> None:
        self._register()
        for entry in _CANARY:
            self._client.put("/v1/config", {"Name": "payment", **entry})
        self._configure()
        for name in ("mailer-1", "mailer-2"):
            created = self._client.put("/v1/session/create", {"Name": name, "Checks": [], "LockDelay": "0s"})
            self._sessions.append(created.table("ID")["ID"])

    def step(self, elapsed_s: float) -> None:
        """Make the writes that are due. Their rate rises and falls, so that the charts show a curve."""
        schedule = (
            (2, self._heartbeat),
            (2, self._run_payment),
            (12, self._flap),
            (15, self._roll_out),
            (25, self._pass_lock),
        )
        for period_s, action in schedule:
            number = int(elapsed_s // period_s)
            if self._rounds.get(action) != number:
                # First, so that an action that keeps failing does not hold up the ones after it.
                self._rounds[action] = number
                action(number)
        # The value rarely changes, so these writes do not flood the event stream.
        orders = b"%d" % (1000 + 17 * (elapsed_s // 30))
        for _ in range(round(2 + math.sin(elapsed_s / 10))):
            self._client.call("PUT", "/v1/kv/stats/orders", body=orders)

    def _register(self) -> None:
        for block, (service, (port, tags, versions)) in enumerate(_SERVICES.items(), 1):
            for number, version in enumerate(versions, 1):
                name = f"{service}-{number}"
                instance = {
                    "ID": name,
                    "Name": service,
                    "Address": f"192.0.2.{10 * block + number}",
                    "Port": port,
                    "Tags": tags,
                    "Meta": {"version": version, "zone": "abc"[(number - 1) % 3]},
                    "Check": {"Name": "Heartbeat", "TTL": "10m", "Status": "passing"},
                }
                self._client.put("/v1/agent/service/register", instance)
                if name not in (_FLAPPING_ID, *_PAYMENT_IDS):
                    self._heartbeat_ids.append(name)
        maintenance = {"enable": "true", "reason": "kernel upgrade"}
        self._client.call("PUT", f"/v1/agent/service/maintenance/{_IN_MAINTENANCE}", maintenance)

    def _configure(self) -> None:
        """Write settings with a history: a few changes, a rollback, and the first rollout."""
        for prefix, rule in _RULES.items():
            self._client.put(f"/v1/raftreg/kv/rules/{prefix}", rule)
        for key, value, who, why in _WRITES:
            self._client.call("PUT", f"/v1/kv/{key}", body=value.encode(), headers=author_headers(who, why))
        rollback = {"Key": _PAYMENT_KEY, "Who": "on-call", "Why": "payments time out"}
        self._client.post("/v1/raftreg/kv/rollback", rollback)
        self._roll_out(0)
        self._run_payment(0)

    def _roll_out(self, _round: int) -> None:
        """Start the next rollout, unless one is running."""
        if any(one["Status"] == "running" for one in self._client.get("/v1/raftreg/kv/rollouts").rows()):
            return
        timeout_ms, why = next(self._rollouts)
        rollout = {
            "Service": "payment",
            "Changes": [{"Key": _PAYMENT_KEY, "Value": _payment(timeout_ms, 3)}],
            "Steps": [25, 50, 100],
            "Wait": _STEP_WAIT,
            "Grace": "3s",
            "Who": "payments-team",
            "Why": why,
        }
        self._client.post("/v1/raftreg/kv/rollouts", rollout)

    def _run_payment(self, _round: int) -> None:
        """Act as the payment instances: each fetches its settings, and reports whether they work."""
        for instance in _PAYMENT_IDS:
            if problem := _payment_problem(self._fetch_settings(instance)):
                self._report(instance, "critical", problem)
            else:
                self._report(instance, "passing", "ready")

    def _fetch_settings(self, instance: str) -> bytes:
        """The result is empty if a visitor has deleted the key."""
        path = f"/v1/raftreg/kv/value/{_PAYMENT_KEY}"
        response = self._client.call("GET", path, {"instance": instance}, accept=(200, 404))
        return b"" if response.status == 404 else base64.b64decode(response.rows()[0]["Value"] or "")

    def _heartbeat(self, number: int) -> None:
        self._report(self._heartbeat_ids[number % len(self._heartbeat_ids)], "passing", "ready")

    def _flap(self, number: int) -> None:
        self._report(_FLAPPING_ID, *_FLAP_STATES[number % len(_FLAP_STATES)])

    def _report(self, instance: str, status: str, output: str) -> None:
        """A visitor may have deregistered the instance."""
        result = {"Status": status, "Output": output}
        self._client.put(f"/v1/agent/check/update/service:{instance}", result, accept=(200, 404))

    def _pass_lock(self, number: int) -> None:
        side = number % 2
        self._client.call("PUT", f"/v1/kv/{_LOCK}", {"release": self._sessions[1 - side]})
        self._client.call(
            "PUT", f"/v1/kv/{_LOCK}", {"acquire": self._sessions[side]}, b"mailer-%d" % (side + 1)
        )
