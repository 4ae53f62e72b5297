"""`raftreg consul import`: reads both sides, then creates what raftreg lacks."""

from typing import Final

from raftreg.api.endpoints.prepared_queries import PREPARED_QUERY, query_of
from raftreg.cli.common.output import progress, warn
from raftreg.cli.common.transport import CommandFailed
from raftreg.cli.consul.catalog import Catalog
from raftreg.cli.consul.import_acls import AclImport, read_acls
from raftreg.cli.consul.import_catalog import import_catalog
from raftreg.cli.consul.import_keys import import_keys, read_entries
from raftreg.cli.consul.records import Record, omit, pick
from raftreg.cli.consul.report import ImportReport, rejection
from raftreg.cli.consul.rule_differences import RuleDifferences
from raftreg.cli.consul.sides import Consul, Side, verify_both
from raftreg.model.acl import ANONYMOUS_SECRET

# Consul has no route that lists the kinds. The entries of `service-intentions` are reported as intentions.
_ENTRY_KINDS: Final = (
    "proxy-defaults", "service-defaults", "service-resolver", "service-splitter", "service-router", "mesh",
    "ingress-gateway", "terminating-gateway", "api-gateway", "http-route", "tcp-route", "inline-certificate",
    "file-system-certificate", "exported-services", "sameness-group", "jwt-provider", "control-plane-request-limit",
)  # fmt: skip


class _Contents:
    """Everything that is compared, as read from one side."""

    def __init__(self, side: Side) -> None:
        with progress(lambda: f"reading from {side.name}"):
            self.acls = read_acls(side)
            self.keys = read_entries(side)
            self.queries: list[Record] = side.read("query") or []
            # This comes last, because it verifies that the token still sees everything.
            self.catalog = Catalog(side)
            self.catalog.refresh()


def run_import(consul: Consul, report: ImportReport) -> None:
    raftreg = report.raftreg
    verify_both(consul, raftreg)
    agent = consul.read("agent/self")
    if agent["Config"].get("Server") is False and consul.acl_mode == raftreg.acl_mode == "allow":
        # A client that omits `default_policy` shows "allow", even if the servers deny.
        raise CommandFailed(
            "This Consul agent is a client, and cannot confirm that the servers allow by default as raftreg does. "
            "Name a server with `--consul-addr`."
        )
    _warn_about_agent_scope(raftreg)
    _report_unsupported(report, consul)
    source = _Contents(consul)
    target = _Contents(raftreg)
    differences = _rule_differences(source, has_key_list_policy=_has_key_list_policy(consul, agent))
    with progress(lambda: f"importing ACLs, queries and instances: {report.summary()}"):
        # ACLs come first, so that the anonymous token's deny rules protect the data from the start.
        unequal_secrets = AclImport(report, source.acls, target.acls, differences).run()
        lacks_anonymous_rules = source.acls.has_anonymous_rules and ANONYMOUS_SECRET in unequal_secrets
        if lacks_anonymous_rules and raftreg.acl_mode == "allow":
            report.add(
                "skip",
                "data (keys, queries and instances)",
                "default allow would expose it without the anonymous token's rules; correct that token first",
            )
            return
        _import_queries(report, source.queries, target.queries, unequal_secrets)
        import_catalog(report, source.catalog, target.catalog)
    import_keys(report, source.keys, target.keys)


def _has_key_list_policy(consul: Consul, agent: Record) -> bool:
    if agent.get("DebugConfig", {}).get("ACLEnableKeyListPolicy"):
        return True
    # A client does not show the servers' setting. Without it, they filter a list and never reject it.
    return consul.forbids_listing(ANONYMOUS_SECRET)


def _rule_differences(consul: _Contents, *, has_key_list_policy: bool) -> RuleDifferences:
    return RuleDifferences(
        knows_mesh=consul.acls.knows_mesh,
        has_key_list_policy=has_key_list_policy,
        names={
            "service": sorted({instance.name for instance in consul.catalog.instances()}),
            "node": [node["Node"] for node in consul.catalog.nodes.values()],
            "query": [query["Name"] for query in consul.queries],
        },
    )


def _warn_about_agent_scope(raftreg: Side) -> None:
    diagnostics = raftreg.read("raftreg/doctor", absent=(404,), consistent=False) or {}
    if diagnostics.get("Settings", {}).get("agent-scope") != "host":
        warn(
            'One host\'s `consul maint` or `consul leave` can affect others. Set `agent-scope = "host"` on every node.'
        )


def _report_unsupported(report: ImportReport, consul: Side) -> None:
    if consul.acl_mode != "off":
        for method in consul.read("acl/auth-methods") or ():
            report.add(
                "skip", f"auth-method {method['Name']}", "create it and its binding rules again, as type jwt"
            )
    # Consul rejects the kinds that it does not know, and intentions if its mesh is disabled.
    for kind in _ENTRY_KINDS:
        for entry in consul.read(f"config/{kind}", absent=(400, 404, 500)) or ():
            subject = f"{kind} {entry.get('Name', kind)}"
            report.add("skip", subject, "configuration entries are not imported; see `raftreg config write`")
    for intention in consul.read("connect/intentions", absent=(400, 500)) or ():
        subject = f"intention {intention['SourceName']} => {intention['DestinationName']}"
        report.add("skip", subject, "intentions are not imported; see `raftreg intention`")


def _import_queries(
    report: ImportReport, in_consul: list[Record], in_raftreg: list[Record], unequal_secrets: set[str]
) -> None:
    # Without a session, only the template that matches every name has no name.
    existing = {query["Name"].lower(): query for query in in_raftreg if query["Name"] or not query["Session"]}
    for query in in_consul:
        # The ID is not printed, because it lets anyone run the query.
        subject = f"query {query['Name'] or '(no name)'}"
        body = omit(query, "ID")
        if query["Session"]:
            obstacle = "it is bound to a session"
        elif query.get("Token") in unequal_secrets:
            obstacle = "it depends on a skipped or differing token"
        else:
            obstacle = rejection(body, PREPARED_QUERY, lambda decoded: query_of(decoded, ""))
        if obstacle:
            report.add("skip", subject, obstacle)
            continue
        if present := existing.get(query["Name"].lower()):
            report.compare(subject, body, omit(present, "ID"))
        else:
            report.create(subject, "query", body, "POST")
        if fields := pick(query["Service"], "NodeMeta", "Near", "Failover"):
            report.add(
                "check",
                subject,
                f"without agents and federation, {', '.join(fields)} may select other instances",
            )
