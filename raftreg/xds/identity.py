"""The resources that only one service may have: its secrets and its inbound rules. They bypass the shared cache."""

import asyncio
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final

from raftreg.errors import NoLeader, Refused
from raftreg.formats.addresses import Address
from raftreg.mesh.authority import roots_pem
from raftreg.mesh.intentions import effective_rules, is_enforcing
from raftreg.mesh.leaves import PLAIN_TEXT, Leaf, authorized_leaf
from raftreg.mesh.names import WILDCARD, check_name, is_allowed
from raftreg.model import SIDECAR_ENDING
from raftreg.registry import ReadOptions, Registry
from raftreg.state import QueryResult, State, Topic
from raftreg.state.features.config_entries import CONFIG, ConfigEntries
from raftreg.state.features.mesh_ca import MESH_CA, MeshCa
from raftreg.structs import FrozenStruct
from raftreg.xds import mutual_tls, steps
from raftreg.xds.cache import check_connected
from raftreg.xds.encoding import JSON, ResourceEncoding
from raftreg.xds.mutual_tls import LEAF, ROOTS, InboundRules
from raftreg.xds.resources import ResourceRequest, json_response, parse_listen, rules_of

MESH_DISABLED: Final = "Mutual TLS is not enabled in this cluster. Run `raftreg mesh enable`."
IDENTITY_FIELDS: Final = ("service", "inbound")  # of the node metadata
_RETRY_S: Final = 0.25
_POLL_S: Final = 1.0  # interval for checking that a long poll should stay on this node


class MeshChange(FrozenStruct, frozen=True):
    """No value, only the index of the last change to the CA or to a configuration entry, such as an intention."""

    def topics(self) -> tuple[Topic, ...]:
        return CONFIG, MESH_CA

    def run(self, state: State) -> QueryResult[None]:
        ca = state.mesh_ca.record
        return QueryResult(max(state.config.changed, 1 if ca is None else ca.modify_index), None)


class ClientIdentity:
    """The service that an xDS client claims to be. Every method checks that claim against the token."""

    def __init__(self, service: str, inbound: Address | None, *, is_private: bool) -> None:
        """`is_private` says whether the client's connection may carry a private key."""
        self.service = service
        self.inbound = inbound
        self._is_private = is_private
        self._leaf: Leaf | None = None
        self._rules: tuple[int, InboundRules] | None = None

    def authorize(self, registry: Registry) -> MeshCa:
        """Return the CA. Raises Denied, or Refused (409) while the mesh is disabled."""
        registry.require("service", "write", self.service)
        ca = registry.state.mesh_ca.record
        if ca is None:
            raise Refused(409, MESH_DISABLED)
        return ca

    def inbound_routes(self, registry: Registry, form: ResourceEncoding) -> bytes:
        """Return the encoded route configuration with the service's intentions, from the local state."""
        ca = self.authorize(registry)
        state = registry.state
        index = MeshChange().run(state).index
        if self._rules is None or self._rules[0] != index:
            prefix = mutual_tls.id_prefix(ca.trust_domain, registry.datacenter)
            self._rules = index, _inbound_rules(state.config, self.service, prefix)
        return _encode_routes(self._rules[1], form)

    async def secrets(
        self, registry: Registry, form: ResourceEncoding, names: Collection[str]
    ) -> list[bytes]:
        """Return the encoded secrets of these names. Raises NoLeader, or Refused as the route for leaves does."""
        ca = self.authorize(registry)
        found = []
        if LEAF in names:
            if not self._is_private:
                raise Refused(403, PLAIN_TEXT)
            leaf = self._leaf
            if (
                leaf is None
                or leaf.ca_index != ca.modify_index
                or registry.clock.wall() >= leaf.next_change_s
            ):
                leaf = self._leaf = await authorized_leaf(registry, self.service)
                ca = self.authorize(registry)
            found.append(form.resource("secrets", mutual_tls.leaf_secret(leaf.cert_pem, leaf.key_pem)))
        if ROOTS in names:
            found.append(form.resource("secrets", mutual_tls.roots_secret(roots_pem(ca))))
        return found

    def forget_leaf(self) -> None:
        """Have the leader authorize the next leaf, even if it is the same."""
        self._leaf = None

    def renewal_in_s(self, registry: Registry) -> float:
        """Return how long the last leaf stays current. An overdue one is retried shortly."""
        if self._leaf is None:
            return math.inf
        left_s = self._leaf.next_change_s - registry.clock.wall()
        return left_s if left_s > 0 else _RETRY_S


def _inbound_rules(config: ConfigEntries, service: str, prefix: str) -> InboundRules:
    verdicts = {rule.source.lower(): rule.allows for rule in effective_rules(config, service)}
    allows_others = verdicts.get(WILDCARD, False)
    named = [source for source in verdicts if source != WILDCARD]
    callers = dict.fromkeys((*named, *(source + SIDECAR_ENDING for source in named)))
    defaults = config.get("service-defaults", service), config.get("proxy-defaults", "global")
    return InboundRules(
        prefix=prefix,
        sources=tuple(caller for caller in callers if is_allowed(verdicts, caller) != allows_others),
        allows_others=allows_others,
        speaks_http2=rules_of(list(filter(None, defaults)), ()).options(service).speaks_http2,
        is_enforcing=is_enforcing(config, service),
    )


async def wait_for_mesh_change(registry: Registry, index: int, wait_s: float) -> int:
    """Wait at most `wait_s` for a change after `index` to the CA or the intentions. Return the current index."""
    return (await registry.whole.read(MeshChange(), ReadOptions("stale", index=index, wait_s=wait_s))).index


async def poll_private(
    identity: ClientIdentity | None,
    registry: Registry,
    request: ResourceRequest,
    version: str,
    deadline: float,
) -> bytes | None:
    """Return secrets or inbound routes as JSON once they differ from `version`, or None at the loop time `deadline`."""
    if identity is None:
        raise Refused(400, "Secrets need an identity. Pass --service to `raftreg envoy bootstrap`.")
    # Envoy polls all nodes in turn, and a lagging one must not bring back a rule or a root that was removed.
    if registry.consensus.has_leader():
        with suppress(NoLeader):
            await registry.whole.read(MeshChange())
    while True:
        if version:
            check_connected(registry)
        index = MeshChange().run(registry.state).index
        if request.kind == "secrets":
            resources = await identity.secrets(registry, JSON, request.names or (LEAF, ROOTS))
        else:
            resources = [identity.inbound_routes(registry, JSON)]
        current, body = steps.finish(json_response(request.kind, resources))
        if current != version:
            return body
        left_s = deadline - asyncio.get_running_loop().time()
        if left_s <= 0 or registry.stopping:
            return None
        await wait_for_mesh_change(registry, index, min(left_s, _POLL_S, identity.renewal_in_s(registry)))


@lru_cache(maxsize=32)
def _encode_routes(rules: InboundRules, form: ResourceEncoding) -> bytes:
    return form.resource("routes", mutual_tls.inbound_routes(rules, form.source))


def parse_identity(metadata: Mapping[str, object], *, is_private: bool) -> ClientIdentity | None:
    """Return the identity in a client's node metadata, if there is one. Raises Refused (400)."""
    service, inbound = map(metadata.get, IDENTITY_FIELDS)
    if service is None and inbound is None:
        return None
    check_name(service if isinstance(service, str) else "", "node.metadata.service")
    try:
        address = None if inbound is None else parse_listen(str(inbound))
    except ValueError as error:
        raise Refused(400, f"Invalid node.metadata.inbound: {error}") from None
    if address is not None and address.port == 0:
        raise Refused(400, "Invalid node.metadata.inbound: callers cannot connect to port 0")
    return ClientIdentity(str(service), address, is_private=is_private)
