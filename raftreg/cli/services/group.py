"""`raftreg services`: registers services, finds them and waits for them."""

import re
import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import click

from raftreg.cli.common import output as table
from raftreg.cli.common.environment import client_for
from raftreg.cli.common.options import (
    CommandGroup,
    consistency,
    datacenter,
    display_name,
    http_address,
    output,
    parse_pairs,
    seconds,
)
from raftreg.cli.common.transport import Client, CommandFailed, CommandResponse, NotServing, Unreachable
from raftreg.cli.common.typos import warn_about_lists, warn_about_name
from raftreg.cli.services.instances import definition_id, failures_of, host_problem, passes
from raftreg.clock import SystemClock
from raftreg.errors import ConfigError
from raftreg.formats.addresses import Address, parse_address
from raftreg.formats.durations import format_duration

if TYPE_CHECKING:
    from raftreg.cli.services.files import ServiceFile


# --- `raftreg services wait`

_BLOCK_S: Final = 20.0  # below the client's response timeout
_BLOCK_S_MIN: Final = 0.001  # 0 would mean the server's default of several minutes
_RETRY_S: Final = 1.0


@click.command()
@click.argument("name")
@click.option(
    "--count",
    type=click.IntRange(0),
    default=1,
    help="Number of instances that must pass; 0 waits until none is left.  [1]",
)
@click.option("--tag", "tags", multiple=True, metavar="TEXT", help="Only instances with this tag.")
@click.option("--meta", multiple=True, metavar="KEY=VALUE", help="Only instances with this metadata.")
@click.option("--timeout", default="5m", callback=seconds, metavar="DURATION", help="How long to wait.  [5m]")
@datacenter
@http_address
def wait(
    name: str, count: int, tags: tuple[str, ...], meta: tuple[str, ...], timeout: float, http_addr: str | None
) -> None:
    """Wait until instances of the service NAME pass all their checks. Exits with 1 on timeout.

    \b
      raftreg services wait web --count 3 --meta version=7
      raftreg services wait web --count 0 --meta version=6
    """
    condition = _WaitCondition(name, count, tags, parse_pairs(meta))
    warn_about_lists(tags, condition.meta)
    client = client_for(http_addr)
    for result in _watch_instances(client, name, timeout):
        found = result.rows()
        instances = [instance for instance in found if condition.fits(instance)]
        if not count and not instances and (why := client.hidden(result)):
            raise CommandFailed(f"{condition}: cannot verify that no instance is left: {why}")
        if condition.is_reached(instances):
            table.say(f"{condition}: {condition.state(instances)}")
            return
    for instance in instances:
        click.echo(table.plain(_describe(instance)), err=True)
    others = len(found) - len(instances)
    more = f"; {others} without these tags and metadata" if others and count else ""
    raise CommandFailed(
        f"{condition}: {condition.state(instances)} after {format_duration(timeout)}, not {count}{more}"
    )


@dataclass(frozen=True, slots=True)
class _WaitCondition:
    """The condition to wait for: `count` passing instances with these tags and metadata."""

    name: str
    count: int
    tags: tuple[str, ...]
    meta: Mapping[str, str]

    def fits(self, instance: dict[str, Any]) -> bool:
        """Return whether an instance has all tags (case-insensitive, as in Consul) and all metadata."""
        service = instance["Service"]
        tags = {tag.lower() for tag in service["Tags"] or ()}
        has_tags = tags.issuperset(tag.lower() for tag in self.tags)
        return has_tags and self.meta.items() <= (service["Meta"] or {}).items()

    def is_reached(self, instances: list[dict[str, Any]]) -> bool:
        """Return whether enough instances pass. With a count of 0, return whether none is left."""
        return sum(map(passes, instances)) >= self.count if self.count else not instances

    def state(self, instances: list[dict[str, Any]]) -> str:
        """Describe how many instances are passing or, with a count of 0, how many are left."""
        return f"{sum(map(passes, instances))} passing" if self.count else f"{len(instances)} left"

    def __str__(self) -> str:
        filters = [*self.tags, *(f"{key}={value}" for key, value in self.meta.items())]
        return f"{self.name} ({', '.join(filters)})" if filters else self.name


def _watch_instances(client: Client, name: str, timeout_s: float) -> Iterator[CommandResponse]:
    """Yield the service's instances now and after each change. Errors are retried until the timeout, then raised."""
    clock = SystemClock()
    end = clock.now() + timeout_s
    index = 0
    has_warned = False
    while True:
        left_s = end - clock.now()
        parameters = {"index": index or None, "wait": f"{max(_BLOCK_S_MIN, min(_BLOCK_S, left_s)):.3f}s"}
        try:
            response = client.get(f"/v1/health/service/{name}", parameters)
        except CommandFailed as failure:
            if left_s <= _RETRY_S:
                raise
            if not has_warned:
                table.warn(f"{failure}; retrying")
            has_warned = True
            index = 0
            threading.Event().wait(_RETRY_S)
            continue
        has_warned = False
        index = response.index if response.index >= index else 0  # A restored cluster may have a lower index.
        yield response
        if clock.now() >= end:
            return


def _describe(instance: dict[str, Any]) -> str:
    """Describe an instance: its ID, address and failing checks."""
    service = instance["Service"]
    where = Address(service["Address"] or instance["Node"]["Address"], service["Port"])
    return f"{service['ID']} at {where}: {'; '.join(failures_of(instance)) or 'passing'}"


_SEVERITY = ("passing", "warning", "critical")
_PATH = re.compile(r"^-$|^[.~@]|[/\\*]|\.(json|hcl|toml|ya?ml|conf|cfg|txt|bak|d)$", re.IGNORECASE)
_INTERVAL = "10s"


@click.group(cls=CommandGroup, invoke_without_command=True)
@consistency
@output
@datacenter
@http_address
@click.pass_context
def services(
    context: click.Context, stale: bool, consistent: bool, as_json: bool, http_addr: str | None
) -> None:
    """Register, discover and deregister services.

    Without a subcommand, show the number of instances of each service by health status.

    \b
      raftreg services
      raftreg services register web --port 8080 --address 10.0.0.7
      raftreg services register web.json
      raftreg services find web
      raftreg services wait web --count 2
      raftreg services deregister web
    """
    if context.invoked_subcommand is None:
        _show_counts(client_for(http_addr), {"stale": stale, "consistent": consistent}, as_json)
    elif as_json or stale or consistent:
        name = context.invoked_subcommand
        raise ConfigError(f"put options after the command, as in raftreg services {name} --json")


services.add_command(wait)


def _statuses(client: Client, parameters: dict[str, object]) -> Iterator[tuple[str, str]]:
    """Yield the service and status of each instance. Needs one request per node, or else per service."""
    is_everywhere = client.datacenter == "*"
    all_checks = [] if is_everywhere else client.get("/v1/health/state/any", parameters).rows()
    # Only a lookup shows to which instances a host's check applies.
    if is_everywhere or any("Host" in check and check["Status"] != "passing" for check in all_checks):
        for name in client.get("/v1/catalog/services", parameters).table():
            for instance in client.get(f"/v1/health/service/{name}", parameters).rows():
                yield name, _worst(instance["Checks"])
        return
    checks = defaultdict(list)
    for check in all_checks:
        checks[check["Node"], check["ServiceID"]].append(check)
    for node in client.get("/v1/catalog/nodes", parameters).rows():
        name = node["Node"]
        held = client.get(f"/v1/catalog/node-services/{name}", parameters).json()
        for service in held.get("Services") or () if isinstance(held, dict) else ():
            yield service["Service"], _worst(checks[name, ""] + checks[name, service["ID"]])


def _show_counts(client: Client, parameters: dict[str, object], as_json: bool) -> None:
    """Print instance counts by health."""
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for service, status in _statuses(client, parameters):
        counts[service][status] += 1
    rows = [
        (name, count.total(), *(count[word] for word in _SEVERITY)) for name, count in sorted(counts.items())
    ]
    head = ("Name", "Instances", "Passing", "Warning", "Critical")
    if as_json:
        table.show_json([dict(zip(head, row, strict=True)) for row in rows])
    else:
        table.show(("Service", *head[1:]), rows)


@services.command(name="list")
@consistency
@output
@datacenter
@http_address
def list_services(stale: bool, consistent: bool, as_json: bool, http_addr: str | None) -> None:
    """List all services with their tags."""
    parameters = {"stale": stale, "consistent": consistent}
    names = client_for(http_addr).get("/v1/catalog/services", parameters).table()
    if as_json:
        table.show_json(names)
    else:
        table.show(("Service", "Tags"), [(name, ",".join(tags)) for name, tags in sorted(names.items())])


@services.command()
@click.argument("name")
@click.option("--passing", is_flag=True, help="Only instances whose checks all pass.")
@click.option("--tag", help="Only instances with this tag.")
@consistency
@output
@datacenter
@http_address
def find(
    name: str,
    passing: bool,
    tag: str | None,
    stale: bool,
    consistent: bool,
    as_json: bool,
    http_addr: str | None,
) -> None:
    """List the instances of the service NAME and their failing checks. Exits with 1 if there are none.

    \b
      raftreg services find web
      raftreg services find web --passing --tag blue
    """
    if tag and "," in tag.partition("=")[0]:
        table.warn(f'"{tag}" is one tag, and this command filters by only one.')
    parameters = {"passing": passing, "tag": tag, "stale": stale, "consistent": consistent}
    client = client_for(http_addr)
    found = client.get(f"/v1/health/service/{name}", parameters).rows()
    if as_json:
        table.show_json(found)
    if not found:
        raise client.not_found(f'no {"passing " if passing else ""}instance of "{name}"')
    if as_json:
        return
    rows = [
        (
            instance["Service"]["ID"],
            instance["Service"]["Address"] or instance["Node"]["Address"],
            instance["Service"]["Port"],
            instance["Node"]["Node"],
            _worst(instance["Checks"]),
            ",".join(instance["Service"]["Tags"] or ()),
        )
        for instance in found
    ]
    table.show(("ID", "Address", "Port", "Node", "Status", "Tags"), rows)
    for instance in found:
        for failure in failures_of(instance):
            click.echo(table.plain(failure), err=True)  # Scripts read the rows on standard output.
    # Faults are not copied between datacenters, and the lookup must work while a link is down.
    from raftreg.cli.mesh.fault import faults_of  # imported late for faster startup

    for fault in () if client.datacenter else faults_of(client, name):
        click.echo(table.plain(f"fault: {fault}"), err=True)


@services.command()
@click.argument("names", metavar="NAME|FILE|DIR...", nargs=-1, required=True)
@click.option(
    "--id", "service_id", metavar="ID", help="Instance ID, to distinguish instances of one service.  [NAME]"
)
@click.option(
    "--address",
    metavar="HOST",
    help="Host name or IP address of the instance, without a port.  [this machine]",
)
@click.option("--port", metavar="PORT", type=click.IntRange(0, 65535), help="Port of the instance.")
@click.option("--tag", "tags", multiple=True, metavar="TEXT", help="Tag. Repeatable.")
@click.option("--meta", multiple=True, metavar="KEY=VALUE", help="Metadata. Repeatable.")
@click.option(
    "--ttl",
    metavar="DURATION",
    help="Add a TTL check. It starts as passing, and becomes critical unless renewed within this time.",
)
@click.option("--check-http", metavar="URL", help="Add an HTTP check, which passes on a 2xx response.")
@click.option(
    "--check-tcp", metavar="HOST:PORT", help="Add a TCP check, which passes if the connection succeeds."
)
@click.option(
    "--check-interval", metavar="DURATION", help=f"Interval of the HTTP and TCP checks.  [{_INTERVAL}]"
)
@datacenter
@http_address
def register(names: tuple[str, ...], http_addr: str | None, **given: Any) -> None:
    """Register an instance of the service NAME, or the services and checks defined in files.

    FILE is a Consul service definition in JSON, HCL or TOML. DIR stands for all such files in it, and - for
    standard input. All files are parsed before anything is registered.

    Registering the same ID and address again, through any node, replaces the instance and the checks of its previous
    definition. NAME without a check option keeps those checks. On a machine that runs a node, give --address so that
    the instance stays registered if that node fails.

    \b
      raftreg services register web --port 8080 --address 10.0.0.7 --tag blue
      raftreg services register web --port 8080 --check-http http://10.0.0.7:8080/health
      raftreg services register web --id web-2 --port 8081 --ttl 30s
      raftreg services register web.hcl services.d/
    """
    if "" in names:  # usually an unset shell variable; as a path it would be the current directory
        raise ConfigError("the argument is empty: give a service name, a file or a directory")
    has_options = any(value not in (None, ()) for value in given.values())
    files = [name for name in names if _PATH.search(name) or (not has_options and Path(name).exists())]
    if files and has_options:
        raise ConfigError(
            f'"{files[0]}" looks like a path: put the options in the file, or give a service name'
        )
    if len(names) > 1 and len(files) < len(names):
        name = next(name for name in names if name not in files)
        raise ConfigError(f'no such file "{name}": give one service name, or one or more files')
    client = _agent_client(http_addr)
    if not files:
        definition = _definition(names[0], **given)
        # A command that only changes a tag must not leave the instance unchecked.
        _register(client, "service", definition, replaces_checks="Checks" in definition)
        return
    read = _read_files(files)
    definitions = [(file.source, "service", one) for file in read for one in file.services]
    definitions += [(file.source, "check", one) for file in read for one in file.checks]
    _reject_duplicates(definitions)
    _register_all(client, definitions)


def _register_all(client: Client, definitions: list[tuple[str, str, dict[str, Any]]]) -> None:
    """Register every definition that the nodes accept. Then raise CommandFailed if any is left out."""
    separate_checks = {definition_id(one) for _, kind, one in definitions if kind == "check"}
    problems = []
    is_outage = False
    for source, kind, definition in definitions:
        subject = f"{source}: {kind} {definition_id(definition)}"
        if is_outage:
            # Each further request would wait for its own timeout.
            problems.append(f"{subject}: skipped, because no node is available")
            continue
        try:
            _register(client, kind, definition, replaces_checks=True, expected_checks=separate_checks)
        except CommandFailed as failed:
            problems.append(f"{subject}: {failed}")
            is_outage = isinstance(failed, Unreachable | NotServing)
    for problem in problems[:-1]:
        table.warn(problem)
    if problems:
        raise CommandFailed(problems[-1])


def _agent_client(http_addr: str | None) -> Client:
    """Return a client for the agent API. Raises ConfigError if --dc is another datacenter: that API ignores it."""
    client = client_for(http_addr)
    if client.datacenter and client.datacenter != client.get("/v1/catalog/datacenters").texts()[0]:
        raise ConfigError(
            f"instances are registered in their own datacenter: use --http-addr with a node of {client.datacenter}"
        )
    return client


def _reject_duplicates(definitions: list[tuple[str, str, dict[str, Any]]]) -> None:
    """Raise CommandFailed if one definition would replace another."""
    seen = set()
    for source, kind, definition in definitions:
        identity = (kind, definition_id(definition), definition.get("Address"))
        if identity in seen:
            raise CommandFailed(f'{source}: {kind} "{identity[1]}" is defined twice: give each its own id')
        seen.add(identity)


def _register(
    client: Client,
    kind: str,
    definition: dict[str, Any],
    *,
    replaces_checks: bool,
    expected_checks: Collection[str] = (),
) -> None:
    """Register a service or a standalone check. Name the service's other checks, except `expected_checks`."""
    client = client.with_default_token(definition.pop("Token", ""))
    # In an agent's file, a check without a service concerns this host, whichever address reaches the node.
    parameters: dict[str, object] = (
        {"sender": "host"} if kind == "check" else {"replace-defined-checks": replaces_checks}
    )
    response = client.put(f"/v1/agent/{kind}/register", definition, parameters)
    verb = "replaced" if response.headers.get("x-raftreg-replaced") == "true" else "registered"
    table.say(f"{verb} {'check ' if kind == 'check' else ''}{definition_id(definition)}")
    for check_id in map(unquote, response.headers.get("x-raftreg-removed-checks", "").split()):
        table.warn(f"removed the check {check_id}, which is no longer in the definition")
    for check_id in map(unquote, response.headers.get("x-raftreg-other-checks", "").split()):
        if check_id not in expected_checks:
            table.warn(
                f"{definition_id(definition)} keeps the check {check_id}, which is not in this definition"
            )
    if "x-raftreg-hint" in response.headers:
        table.say(f"hint: {response.headers['x-raftreg-hint']}")


@services.command()
@click.argument("names", metavar="ID|FILE|DIR...", nargs=-1, required=True)
@datacenter
@http_address
def deregister(names: tuple[str, ...], http_addr: str | None) -> None:
    """Deregister the instance ID, or everything defined in files. Exits with 1 if one is not registered.

    \b
      raftreg services deregister web
      raftreg services deregister web.json
    """
    targets: list[tuple[str, dict[str, Any]]] = []
    for name in names:
        if name == "-" or (_PATH.search(name) and Path(name).exists()):
            files = _read_files([name])
            targets += [("check", one) for file in files for one in file.checks]
            targets += [("service", one) for file in files for one in file.services]
        else:
            targets.append(("service", {"Name": name}))
    client = _agent_client(http_addr)
    missing = []
    for kind, definition in targets:
        one = definition_id(definition)
        sender = client.with_default_token(definition.get("Token", ""))
        response = sender.call("PUT", f"/v1/agent/{kind}/deregister/{one}", accept=(200, 404))
        # Nodes of older releases return 200 with this header.
        if response.status == 404 or response.headers.get("x-raftreg-found") == "false":
            missing.append(f'"{one}"')
        else:
            table.say(f"deregistered {'check ' if kind == 'check' else ''}{one}")
    if missing:
        raise CommandFailed(f"no such ID {', '.join(missing)}; raftreg services find NAME lists the IDs")


def _read_files(names: list[str]) -> list["ServiceFile"]:
    """Read files and directories. Raises CommandFailed for an argument without any definition."""
    # Imported here, because no other command needs the parsers and the API's schemas.
    from raftreg.cli.common.documents import files_in
    from raftreg.cli.services.files import read_service_file

    read = []
    for name in names:
        files = [read_service_file(file) for file in (files_in(name) if Path(name).is_dir() else [name])]
        if not any(file.services or file.checks for file in files):
            raise CommandFailed(
                f'{display_name(name)} defines no service, such as service {{ name = "web" }}'
            )
        read += files
    return read


def _definition(
    name: str,
    *,
    service_id: str | None,
    address: str | None,
    port: int | None,
    tags: tuple[str, ...],
    meta: tuple[str, ...],
    **checks: str | None,
) -> dict[str, Any]:
    """Build a registration body from the command line options."""
    document: dict[str, Any] = {"Name": name, "ID": service_id or name, "Port": port or 0, "Tags": list(tags)}
    if problem := host_problem(address or ""):
        raise ConfigError(f"--address: {problem}")
    if address:
        document["Address"] = address
    if meta:
        document["Meta"] = parse_pairs(meta)
    if found := _checks(**checks):
        document["Checks"] = found
    warn_about_name(name)
    warn_about_lists(tags, document.get("Meta"))
    return document


def _checks(
    ttl: str | None, check_http: str | None, check_tcp: str | None, check_interval: str | None
) -> list[dict[str, str]]:
    interval = check_interval or _INTERVAL
    found = [{"TTL": ttl, "Status": "passing"}] if ttl else []
    if check_http:
        if not check_http.startswith(("http://", "https://")):
            raise ConfigError(
                f'--check-http: expected a full URL such as http://10.0.0.7:8080/health, got "{check_http}"'
            )
        found.append({"HTTP": check_http, "Interval": interval})
    if check_tcp:
        try:
            parse_address(check_tcp)
        except ValueError as error:
            raise ConfigError(f"--check-tcp: {error}") from None
        found.append({"TCP": check_tcp, "Interval": interval})
    if check_interval and not (check_http or check_tcp):
        raise ConfigError("--check-interval requires --check-http or --check-tcp")
    return found


def _worst(checks: list[dict[str, Any]]) -> str:
    """Return the worst status of an instance's checks. An unknown status counts as critical."""
    severities = [
        _SEVERITY.index(check["Status"]) if check["Status"] in _SEVERITY else len(_SEVERITY) - 1
        for check in checks
    ]
    return _SEVERITY[max(severities, default=0)]
