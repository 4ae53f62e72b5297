"""Compiles Consul's service-router, service-splitter and service-resolver entries to Envoy routes.

A request takes the first matching route of the service's router, then a split of the splitter, whose resolver selects
the subset. Anything that cannot be encoded is skipped and recorded in `Rules.problems`.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftreg.formats.durations import parse_duration
from raftreg.model import ConfigEntry
from raftreg.model.instances import Instance, is_passing
from raftreg.xds import headers, validation
from raftreg.xds.envoy import (
    NO_RETRIES,
    PROGRAM_SIZE_MAX,
    Action,
    ClusterOptions,
    Json,
    Retries,
    cluster_name,
    is_routable,
)
from raftreg.xds.headers import Edit
from raftreg.xds.steps import Steps, batches, finish
from raftreg.xds.validation import DEPTH_MAX, DESTINATIONS_MAX, ROUTES_MAX, ROUTES_SIZE_MAX, SPLITS_MAX

Chooser = Callable[[str], Callable[[Instance], bool]]  # compiles a filter expression to a predicate
Body = Mapping[str, Any]
Services = Mapping[str, Sequence[Instance]]
Remote = Callable[[str, str], Sequence[Instance]]  # takes another datacenter and a service
ROUTING: Final = ("service-router", "service-splitter", "service-resolver")
_MATCH_ALL: Final[Json] = {"prefix": "/"}
_TOTAL_WEIGHT: Final = 1_000_000  # total weight of a splitter
_HTTP2: Final = frozenset({"http2", "grpc"})
_EDITS_SIZE_MAX: Final = 32 * 1024  # of a splitter, including nested ones
_EDIT_SIZE: Final = 100  # size overhead per header change
_CHECKED_AT_ONCE: Final = 50  # instances
# Envoy's default limit is 100. The margin is for other versions of RE2.
_SMALL_PROGRAM: Final = 80


def choose_all(text: str) -> Callable[[Instance], bool]:
    """A `Chooser` that ignores the filter and selects every instance."""
    return lambda instance: True


class Target(NamedTuple):
    """A service, or a subset of its instances."""

    service: str
    subset: str = ""

    def __str__(self) -> str:
        return cluster_name(self.service, self.subset)


class Problem(NamedTuple):
    """Configuration of a service that xDS skips. `others` are the other services that `text` mentions."""

    service: str
    text: str
    others: tuple[str, ...] = ()


class _Split(NamedTuple):
    """The fraction of requests for each pair of target and header changes.

    `depth` is the length of the longest chain of nested splitters.
    """

    shares: Mapping[tuple[Target, tuple[Edit, ...]], float]
    depth: int = 0


class _Resolved(NamedTuple):
    """Where redirects end: at `source` in `datacenter`, which is "" unless a redirect names one.

    Routes use `cluster`. That is `source`, or else the first service that is redirected to another datacenter, because
    the cluster of `source` has the local instances.
    """

    cluster: Target
    source: Target
    datacenter: str = ""


class _Members(NamedTuple):
    """The instances of a service, and the filter that selects a subset of them."""

    instances: Sequence[Instance]
    filter: str = ""
    service: str = ""


class Rules:
    """Compiles config entries to routes. `names` maps lowercased service names to their spelling.

    `targets` and `problems` grow as `compile` visits services.
    """

    def __init__(
        self, entries: Iterable[ConfigEntry], names: Mapping[str, str], choose: Chooser, datacenter: str = ""
    ) -> None:
        """`datacenter` is the local one. It is "" on a node without links, which ignores those in entries."""
        self._datacenter = datacenter
        self._bodies: dict[tuple[str, str], Body] = {
            (entry.kind, entry.name.lower()): entry.body for entry in entries
        }
        self._names = names
        self._choose = choose
        self._defined_names = frozenset(name for _, name in self._bodies)
        self._routed = dict.fromkeys(name for kind, name in self._bodies if kind in ROUTING)
        shared = self._bodies.get(("proxy-defaults", "global"), {}).get("Config") or {}
        self._default_options = ClusterOptions(str(shared.get("protocol", "")).lower() in _HTTP2)
        self._splits: dict[str, _Split] = {}
        self.targets: dict[Target, None] = {}  # those that entries define or route to
        self.problems: dict[Problem, None] = {}

    def _body(self, kind: str, service: str) -> Body:
        return self._bodies.get((f"service-{kind}", service.lower()), {})

    def _name(self, service: str) -> str:
        return self._names.get(service.lower(), service)

    @property
    def routed(self) -> Iterator[str]:
        """The services that have a router, splitter or resolver, even without instances."""
        return (self._name(name) for name in self._routed if is_routable(self._name(name)))

    def options(self, service: str) -> ClusterOptions:
        """Return the connection and load balancing options of a service."""
        if service.lower() not in self._defined_names:
            return self._default_options
        protocol = self._body("defaults", service).get("Protocol")
        resolver = self._body("resolver", service)
        return ClusterOptions(
            protocol.lower() in _HTTP2 if protocol else self._default_options.speaks_http2,
            _seconds(resolver.get("ConnectTimeout", "")),
            str((resolver.get("LoadBalancer") or {}).get("Policy", "")),
        )

    def _report(self, service: str, text: str, *others: str) -> None:
        self.problems[Problem(self._name(service), text, others)] = None

    def _subsets(self, service: str) -> Body:
        return self._body("resolver", service).get("Subsets") or {}

    def defines(self, target: Target) -> bool:
        return target.subset in self._subsets(target.service)

    def clusters(self, service: str, services: Services) -> Iterator[tuple[str, Sequence[Instance]]]:
        """Yield the clusters of a service with their instances: the service as a whole, and its subsets."""
        for subset in ("", *self._subsets(service)):
            target = Target(service, subset)
            yield str(target), finish(self.instances(self.candidates(target, services)))

    def resolve(self, service: str, subset: str = "") -> Target:
        """Follow resolver redirects to the final target. A redirect loop is reported and ignored."""
        return self._resolve(service, subset).cluster

    def _resolve(self, service: str, subset: str) -> _Resolved:
        path = {service.lower(): service}
        subset_name = subset
        at = service
        datacenter = ""
        cluster: Target | None = None
        while True:
            resolver = self._body("resolver", at)
            redirect = resolver.get("Redirect") or {}
            other = redirect.get("Service") or at
            datacenter = redirect.get("Datacenter") or datacenter
            if other.lower() == at.lower():
                subset_name = (
                    redirect.get("ServiceSubset") or subset_name or resolver.get("DefaultSubset", "")
                )
                source = Target(self._name(at), subset_name)
                return _Resolved(cluster or source, source, datacenter)
            if other.lower() in path:
                text = f"detected circular resolver redirect: [{' --> '.join((*path.values(), other))}]"
                break
            if len(path) > DEPTH_MAX:
                text = f"more than {DEPTH_MAX} resolver redirects follow each other"
                break
            if cluster is None and self._is_remote(datacenter):
                cluster = Target(self._name(at))
            path[other.lower()] = at = other
            subset_name = redirect.get("ServiceSubset", "")
        self._report(service, text, *path.values())
        own = Target(self._name(service), subset or self._body("resolver", service).get("DefaultSubset", ""))
        return _Resolved(own, own)

    def _is_remote(self, datacenter: str) -> bool:
        return bool(self._datacenter) and datacenter not in ("", self._datacenter)

    def _target(self, owner: str, service: str, subset: str) -> Target:
        """Resolve a destination in an entry of `owner`. An undefined subset becomes a cluster without instances."""
        cluster, source, _ = self._resolve(service, subset)
        if source.subset and not self.defines(source):
            text = f'service "{source.service}" does not have a subset named "{source.subset}"'
            self._report(owner, text, source.service)
        return cluster

    def candidates(
        self, target: Target, services: Services, remote: Remote | None = None
    ) -> tuple[_Members, ...]:
        """Return the candidate instance sets of a target: its own, then those of its failover targets."""
        if target.service.lower() not in self._routed and not target.subset:
            return (_Members(services.get(target.service, ()), "", target.service),)
        datacenter = ""
        if self._is_remote(
            (self._body("resolver", target.service).get("Redirect") or {}).get("Datacenter", "")
        ):
            _, source, datacenter = self._resolve(*target)
            target = target if source.service == target.service else source
        sources = ((target, datacenter), *self._failovers(target, datacenter))
        return tuple(self._members(one, where, services, remote) for one, where in sources)

    def _failovers(self, target: Target, datacenter: str) -> Iterator[tuple[Target, str]]:
        """Yield the failover targets of a target in `datacenter`, each with its own datacenter."""
        failovers = self._body("resolver", target.service).get("Failover") or {}
        for one in failover_targets(failovers.get(target.subset) or failovers.get("*")):
            service = one.get("Service") or target.service
            named = one.get("Datacenter", "")
            # As in Consul, a subset fails over to the same subset in another datacenter.
            same = target.subset if named and service.lower() == target.service.lower() else ""
            _, source, redirected = self._resolve(service, one.get("ServiceSubset") or same)
            yield source, named or redirected or datacenter

    def _members(
        self, target: Target, datacenter: str, services: Services, remote: Remote | None
    ) -> _Members:
        subset = self._subsets(target.service).get(target.subset) if target.subset else {}
        if subset is None:
            return _Members((), "", target.service)
        instances = services.get(target.service, ())
        if remote is not None and self._is_remote(datacenter):
            instances = remote(datacenter, target.service)
        return _Members(instances, subset.get("Filter", ""), target.service)

    def instances(self, candidates: Sequence[_Members]) -> Steps[Sequence[Instance]]:
        """Return the instances of the first candidate that has a passing one, or else of the first."""
        own = yield from self._filter_subset(candidates[0])
        if len(candidates) == 1 or (yield from _has_passing(own)):
            return own
        for candidate in candidates[1:]:
            other = yield from self._filter_subset(candidate)
            if (yield from _has_passing(other)):
                return other
        return own

    def _filter_subset(self, members: _Members) -> Steps[Sequence[Instance]]:
        if not members.filter:
            return members.instances
        matches = self._choose(members.filter)
        yield
        found: list[Instance] = []
        for instance in members.instances:
            if matches(instance):
                found.append(instance)
            yield
        return found

    def _split(self, owner: str, service: str, subset: str, path: tuple[str, ...] = ()) -> Steps[_Split]:
        """Resolve a destination of `owner` to weighted targets. `path` has the enclosing splitters."""
        key = service.lower()
        if not subset and self._body("splitter", key).get("Splits") and path[-1:] != (key,):
            if key in path:
                loop = (*path[path.index(key) :], key)
                self._report(
                    owner, f"detected circular reference between splitters: [{' --> '.join(loop)}]", *loop
                )
            else:
                if key not in self._splits and len(path) < DEPTH_MAX:
                    self._splits[key] = yield from self._flatten_splitter(service, (*path, key))
                if key in self._splits and (not path or self._splits[key].depth < DEPTH_MAX):
                    return self._splits[key]
                self._report(owner, f"more than {DEPTH_MAX} splitters are nested")
        return _Split({(self._target(owner, service, subset), ()): 1.0})

    def _flatten_splitter(self, service: str, path: tuple[str, ...]) -> Steps[_Split]:
        """Flatten a splitter and its nested splitters by multiplying their weights."""
        splits = self._body("splitter", service)["Splits"]
        total = sum(split["Weight"] for split in splits[:SPLITS_MAX] if split["Weight"] > 0)
        shares: dict[tuple[Target, tuple[Edit, ...]], float] = {}
        depth = size = 0
        for split in splits[:SPLITS_MAX]:
            other = split.get("Service") or service
            subset = split.get("ServiceSubset", "")
            inner = yield from self._split(service, other, subset, path)
            depth = max(depth, inner.depth)
            if split["Weight"] < 0:
                self._report(service, "a split has a negative Weight")
            elif split["Weight"] and len(shares) <= SPLITS_MAX and size <= _EDITS_SIZE_MAX:
                edits = headers.edits_of(split)
                for (target, inner_edits), share in inner.shares.items():
                    key = target, inner_edits + edits
                    size += sum(_EDIT_SIZE + len(one.name) + len(one.value) for one in key[1])
                    shares[key] = shares.get(key, 0.0) + share * split["Weight"] / total
            yield
        if not shares or max(len(splits), len(shares)) > SPLITS_MAX or size > _EDITS_SIZE_MAX:
            text = f"a splitter needs 1 to {SPLITS_MAX} destinations, including nested ones"
            if size > _EDITS_SIZE_MAX:
                text = f"the header changes of a splitter exceed the limit of {_EDITS_SIZE_MAX} bytes"
            self._report(service, text)
            return _Split({(self._target(service, service, ""), ()): 1.0})
        return _Split(shares, depth + 1)

    def _destination(self, owner: str, service: str, subset: str = "") -> Steps[Action]:
        split = yield from self._split(owner, service, subset)
        self.targets |= dict.fromkeys(target for target, _ in split.shares)
        weights = {key: round(share * _TOTAL_WEIGHT) for key, share in split.shares.items()}
        shares = {key: weight for key, weight in weights.items() if weight}
        edits = tuple(edits for _, edits in shares)
        # A route has one timeout. Unless the service has its own, it is the longest that a destination needs.
        timeouts = [self._timeout(name) for name in {target.service for target, _ in shares}]
        return Action(
            _MATCH_ALL,
            tuple((str(target), share) for (target, _), share in shares.items()),
            self._timeout(service) or (max(timeouts) if all(timeouts) else 0.0),
            hashed=self._hash_policies(service),
            split_edits=edits if any(edits) else (),
        )

    def _timeout(self, service: str) -> float:
        return _seconds(self._body("resolver", service).get("RequestTimeout", ""))

    def actions(self, service: str) -> list[Action]:
        """Return a service's routes in order. The last is a catch-all."""
        return finish(self.compile(service))

    def compile(self, service: str) -> Steps[list[Action]]:
        """Like `actions`, in steps."""
        if service.lower() not in self._routed:
            return [Action(_MATCH_ALL, ((cluster_name(service), _TOTAL_WEIGHT),))]
        yield from self._visit_resolver(service)
        found: list[Action] = []
        destinations = size = 0
        for number, route in enumerate(self._body("router", service).get("Routes") or ()):
            action = yield from self._action(service, number, route)
            destinations += 0 if action is None else len(action.clusters)
            size += validation.text_size(action)
            if number == ROUTES_MAX or destinations > DESTINATIONS_MAX or size > ROUTES_SIZE_MAX:
                limits = (
                    f"{ROUTES_MAX} routes with {DESTINATIONS_MAX} destinations in total, including splits"
                )
                limits = f"{ROUTES_SIZE_MAX} characters" if size > ROUTES_SIZE_MAX else limits
                self._report(service, f"Route[{number}] and all after it exceed the limit of {limits}")
                break
            found += () if action is None else (action,)
            yield
        return [*found, (yield from self._destination(service, service))]

    def _visit_resolver(self, service: str) -> Steps[None]:
        resolver = self._body("resolver", service)
        for subset in ("", *self._subsets(service)):
            self.targets[Target(self._name(service), subset)] = None
            yield
        self._target(service, service, "")
        for failover in (resolver.get("Failover") or {}).values():
            for one in failover_targets(failover):
                self._target(service, one.get("Service") or service, one.get("ServiceSubset", ""))
                yield
        if error := validation.timeouts_error(resolver, "ConnectTimeout", "RequestTimeout"):
            self._report(service, error)

    def _hash_policies(self, service: str) -> tuple[Json, ...]:
        """Return a service's hash policies, for consistent-hash load balancing."""
        policies = (self._body("resolver", service).get("LoadBalancer") or {}).get("HashPolicies") or ()
        return tuple(filter(None, map(_hash_policy, policies[: validation.MATCHERS_MAX])))

    def _action(self, service: str, number: int, route: Body) -> Steps[Action | None]:
        """Return a route without its invalid options, or None if its match is invalid."""
        http = (route.get("Match") or {}).get("HTTP") or {}
        to = route.get("Destination") or {}
        error = validation.match_error(http)
        for pattern in validation.patterns_of(http):
            error = error or validation.pattern_error(pattern)
            yield
        if text := error or validation.destination_error(to) or headers.error_of(to):
            self._report(service, f"Route[{number}] {text}")
        if error:
            return None
        action = yield from self._destination(
            service, to.get("Service") or service, to.get("ServiceSubset", "")
        )
        rewrite = to.get("PrefixRewrite", "")
        return action._replace(
            match=_match(http),
            timeout_s=_seconds(to.get("RequestTimeout", "")) or action.timeout_s,
            rewrite=rewrite if validation.is_text(rewrite) else "",
            retries=_retries(to),
            idle_s=_seconds(to.get("IdleTimeout", "")),
            edits=headers.edits_of(to),
        )


def failover_targets(failover: Body | None) -> Sequence[Body]:
    """Return the destinations of a failover in their order."""
    if not failover:
        return ()
    datacenters = (failover.get("Datacenters") or ())[: validation.FAILOVER_TARGETS_MAX]
    targets = failover.get("Targets") or [{**failover, "Datacenter": name} for name in datacenters]
    return targets[: validation.FAILOVER_TARGETS_MAX] or (failover,)


def _retries(to: Body) -> Retries | None:
    codes = (to.get("RetryOnStatusCodes") or ())[: len(validation.STATUSES)]
    statuses = tuple(status for status in codes if status in validation.STATUSES)
    conditions = tuple(one for one in validation.RETRY_ON if one in (to.get("RetryOn") or ()))
    if not (statuses or conditions or to.get("NumRetries") or to.get("RetryOnConnectFailure")):
        return NO_RETRIES if to.get("NumRetries") == 0 else None
    times = min(max(1, to.get("NumRetries") or 1), validation.RETRIES_MAX)
    return Retries(times, bool(to.get("RetryOnConnectFailure")), statuses, conditions)


def _has_passing(instances: Sequence[Instance]) -> Steps[bool]:
    for batch in batches(instances, _CHECKED_AT_ONCE):
        if any(is_passing(checks) for _, _, checks in batch):
            return True
        yield
    return False


def _seconds(timeout: str) -> float:
    """Return a timeout, or 0 for none and for one that is out of range."""
    return parse_duration(timeout) if timeout and not validation.duration_error("", timeout) else 0.0


def route_match(http: Body) -> Json | None:
    """Return Envoy's RouteMatch for a route, or None if any part is malformed."""
    if validation.match_error(http) or any(map(validation.pattern_error, validation.patterns_of(http))):
        return None
    return _match(http)


def _match(http: Body) -> Json:
    match: Json = {"prefix": http.get("PathPrefix") or "/"}
    if http.get("PathExact"):
        match = {"path": http["PathExact"]}
    if http.get("PathRegex"):
        match = _regex(validation.path_regex(http))
    elif http.get("CaseInsensitive"):
        match["case_sensitive"] = False
    named = [_named_matcher(header) for header in http.get("Header") or ()]
    if http.get("Methods"):
        pattern = "|".join(re.escape(method.upper()) for method in http["Methods"])
        named.append({"name": ":method", "string_match": _regex(pattern, size=len(pattern))})
    parameters = [_named_matcher(parameter) for parameter in http.get("QueryParam") or ()]
    header_match = {"headers": named} if named else {}
    return match | header_match | ({"query_parameters": parameters} if parameters else {})


def _regex(text: str, size: int = 0) -> Json:
    """Return a regex matcher. A large one overrides Envoy's size limit, in case the bootstrap does not."""
    is_small = (size or validation.program_size(text)) <= _SMALL_PROGRAM
    limit = {} if is_small else {"google_re2": {"max_program_size": PROGRAM_SIZE_MAX}}
    return {"safe_regex": {"regex": text, **limit}}


def _named_matcher(given: Body) -> Json:
    """Return the matcher for a header or query parameter."""
    found: Json = {"name": given["Name"]}
    for name in ("Exact", "Prefix", "Suffix"):
        if given.get(name):
            found["string_match"] = {name.lower(): given[name]}
    if given.get("Regex"):
        found["string_match"] = _regex(given["Regex"])
    if "string_match" not in found:
        found["present_match"] = True
    return found | ({"invert_match": True} if given.get("Invert") else {})


def _hash_policy(policy: Body) -> Json | None:
    """Return Envoy's hash policy for a header, cookie, query parameter or source IP; None if invalid."""
    name = policy.get("FieldValue", "")
    terminal = {"terminal": True} if policy.get("Terminal") else {}
    if policy.get("SourceIP"):
        return {"connection_properties": {"source_ip": True}, **terminal}
    if not validation.is_token(name):
        return None
    match policy.get("Field"):
        case "header":
            return {"header": {"header_name": name}, **terminal}
        case "query_parameter":
            return {"query_parameter": {"name": name}, **terminal}
        case "cookie":
            return {"cookie": {"name": name}, **terminal}
    return None
