"""`raftreg kubernetes sync` against a real API server and EndpointSlice controller, with the chart's Role."""

import itertools
import json
import signal
import socket
import struct
import subprocess
import time
from contextlib import closing

import pytest

from raftreg.model.acl import ANONYMOUS
from tests.dev_node import DevNode
from tests.docs.pages import blocks
from tests.e2e.cluster import Cluster, request, wait_until
from tests.interop.installed import needs
from tests.interop.kubernetes_cluster import ZONE, ControlPlane, Namespace
from tests.kubernetes.catalog_client import Catalog

pytestmark = needs("helm", "etcd", "kubernetes")
ROOT_TOKEN = "11111111-2222-3333-4444-555555555555"
_numbers = itertools.count()


def becomes(expected, probe):
    """Wait until the probe returns that value."""
    deadline = time.monotonic() + 90
    while (found := probe()) != expected and time.monotonic() < deadline:
        time.sleep(0.05)
    assert expected == found


def logged(sync, text):
    wait_until(f"the sync logs {text}", lambda: text in sync.log.read_text(), 90)


def ended(sync):
    return sync.wait(90), sync.log.read_text().splitlines()


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    with ControlPlane(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def shop(plane, tmp_path):
    with closing(Namespace(plane, f"shop{next(_numbers)}", tmp_path)) as namespace:
        yield namespace
    for sync in namespace.syncs:
        print(sync.log.read_text())
        assert "Traceback" not in sync.log.read_text()


@pytest.fixture
def node():
    with DevNode() as started:
        yield started


@pytest.fixture
def catalog(node):
    return Catalog(node.port)


def start_both_ways(shop, catalog, families="SingleStack", **environ):
    """Start a sync for the service `user`, which has one pod and one machine, and wait for both sides."""
    shop.service("user", "register", "import", ipFamilyPolicy=families)
    shop.pod("user", "user-1", "10.1.0.1")
    catalog.machine("user", "192.0.2.9")
    sync = shop.sync(catalog.address, **environ)
    becomes({"10.1.0.1": "passing", "192.0.2.9": "passing"}, lambda: catalog.statuses("user"))
    becomes({"192.0.2.9": True}, shop.imported)
    becomes(True, lambda: catalog.has_health("passing"))
    return sync


def dns_response(node, service):
    name = b"".join(bytes([len(label)]) + label.encode() for label in (service, "service", "consul", ""))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(30)
        client.sendto(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + name + b"\0\1\0\1", ("127.0.0.1", node.dns_port))
        return client.recv(4096)


def test_pods_and_machines_form_one_service_on_both_sides(shop, node, catalog):
    start_both_ways(shop, catalog, "RequireDualStack")
    service = shop.call("GET", "services/user")
    (pod,) = [row for row in catalog.rows("user") if row["Node"]["Node"] == f"prod-{shop.name}"]
    assert 5000 == pod["Service"]["Port"]
    assert {"prod", shop.name, "user", "user-1", ZONE} == set(pod["Service"]["Meta"].values())
    (imported,) = shop.slices()
    assert [{"name": "http", "port": 5000, "protocol": "TCP", "appProtocol": "http"}] == imported["ports"]
    assert [service["metadata"]["uid"]] == [one["uid"] for one in imported["metadata"]["ownerReferences"]]
    assert socket.inet_aton("10.1.0.1") in dns_response(node, "user")
    xds = request(node.port, "POST", "/v3/discovery:endpoints", b'{"resource_names": ["user"]}')
    assert "10.1.0.1" in xds.text

    shop.set_ready("user-1", False)
    catalog.machine("user", "192.0.2.9", "critical")
    catalog.machine("user", "2001:db8:0:0:0:0:0:1", port=5001)
    becomes("critical", lambda: catalog.statuses("user")["10.1.0.1"])
    becomes({"192.0.2.9": False, "2001:db8::1": True}, shop.imported)

    shop.delete_pod("user-1")
    catalog.call("PUT", "catalog/deregister", {"Node": "vm"})
    becomes({}, lambda: catalog.statuses("user"))
    becomes([], shop.slices)
    assert service == shop.call("GET", "services/user")


def test_annotations_and_dual_stack_pods(shop, catalog):
    annotations = {"name": "Pay_API", "port": "grpc", "tags": "v2, canary", "meta": "team=pay"}
    ports = [{"name": "http", "port": 80}, {"name": "grpc", "port": 81, "targetPort": 9000}]
    annotations = {f"raftreg/{key}": value for key, value in annotations.items()}
    shop.service("pay", "register", annotations=annotations, ports=ports, ipFamilyPolicy="RequireDualStack")
    shop.pod("pay", "pay-1", "10.1.0.1", "fd00:1::1")
    shop.sync(catalog.address)
    becomes([2], lambda: [len(row["Service"].get("TaggedAddresses", ())) for row in catalog.rows("Pay_API")])
    instance = catalog.rows("Pay_API")[0]["Service"]
    assert ["10.1.0.1", 9000, ["v2", "canary"]] == [instance[key] for key in ("Address", "Port", "Tags")]
    assert ("pay", "fd00:1::1") == (
        instance["Meta"]["team"],
        instance["TaggedAddresses"]["lan_ipv6"]["Address"],
    )
    assert (0, ["No changes."]) == ended(shop.sync(catalog.address, "--dry-run"))

    shop.change("pay", annotations={"raftreg/name": None})
    becomes({"10.1.0.1": "passing"}, lambda: catalog.statuses("pay"))
    assert [] == catalog.rows("Pay_API")


def test_renaming_a_port_writes_nothing_to_the_pods(shop, catalog):
    start_both_ways(shop, catalog)
    before = catalog.rows("user")
    # Without a selector, the controller leaves its slices as they are, as it does while it lags.
    ports = [{"name": "web", "port": 80, "targetPort": 5000}]
    shop.call("PATCH", "services/user", {"spec": {"ports": ports, "selector": None}})
    becomes(["web"], lambda: [one["ports"][0]["name"] for one in shop.slices()])
    assert before == catalog.rows("user")


def test_a_new_writer_writes_nothing_and_catches_up(shop, catalog):
    first = start_both_ways(shop, catalog)
    before = catalog.rows("user"), shop.slices()
    second = shop.sync(catalog.address)
    logged(second, "Waiting for the lock")
    assert "is the writer" not in second.log.read_text()
    first.terminate()
    assert 0 == first.wait(60)
    logged(second, "Both sides are in sync")
    assert before == (catalog.rows("user"), shop.slices())

    second.terminate()
    second.wait(60)
    shop.delete_pod("user-1")
    shop.pod("user", "user-2", "10.1.0.2")
    catalog.machine("user", "192.0.2.10")
    shop.sync(catalog.address)
    becomes({"10.1.0.2", "192.0.2.9", "192.0.2.10"}, lambda: set(catalog.statuses("user")))
    becomes({"192.0.2.9": True, "192.0.2.10": True}, shop.imported)
    assert 1 == len(catalog.health())


def test_only_its_own_records_are_removed_and_they_are_repaired(shop, catalog):
    start_both_ways(shop, catalog)
    own_node = f"prod-{shop.name}"
    catalog.machine("user", "192.0.2.77", node=own_node)
    catalog.call(
        "PUT", "catalog/deregister", {"Node": own_node, "ServiceID": f"user-1.user.{shop.name}.prod"}
    )
    shop.call("DELETE", f"endpointslices/{shop.slices()[0]['metadata']['name']}")
    becomes({"10.1.0.1", "192.0.2.9", "192.0.2.77"}, lambda: set(catalog.statuses("user")))
    becomes({"192.0.2.9": True}, shop.imported)

    other = shop.sync(catalog.address, cluster="other")
    becomes(4, lambda: len(catalog.rows("user")))
    becomes(2, lambda: len(shop.slices()))
    other.terminate()
    other.wait(60)
    others = [one for one in shop.slices() if ".other." in one["metadata"]["name"]]
    of_kubernetes = shop.slices("endpointslice-controller.k8s.io")
    shop.change("user", labels={"raftreg/register": None, "raftreg/import": None})
    becomes(others, shop.slices)
    remaining = {("vm", "192.0.2.9"), (own_node, "192.0.2.77"), (f"other-{shop.name}", "10.1.0.1")}
    becomes(
        remaining, lambda: {(row["Node"]["Node"], row["Service"]["Address"]) for row in catalog.rows("user")}
    )
    assert of_kubernetes[0]["endpoints"] == shop.slices("endpointslice-controller.k8s.io")[0]["endpoints"]


def test_bad_input_is_logged_once_and_affects_nothing_else(shop, catalog):
    sync = start_both_ways(shop, catalog)
    shop.service("db", "import", selector=None, clusterIP="None")
    for address, port in (("db.example", 1), ("127.0.0.1", 1), ("192.0.2.20", 0)):
        catalog.machine("db", address, port=port)
    shop.change("user", annotations={"raftreg/port": "missing"})
    becomes(True, lambda: catalog.has_health("warning", 'raftreg/port "missing"'))
    shop.delete_pod("user-1")
    catalog.machine("db", "192.0.2.21")
    becomes({"192.0.2.9": True, "192.0.2.21": True}, shop.imported)
    becomes({"192.0.2.9": "passing"}, lambda: catalog.statuses("user"))
    for text in (
        "db.example is a host name",
        "cannot reach 127.0.0.1",
        "has no port",
        "Service user keeps its last valid annotations",
    ):
        assert 1 == sync.log.read_text().count(text)


def test_a_dry_run_prints_the_plan_and_writes_nothing(shop, catalog):
    shop.service("user", "register", "import")
    shop.pod("user", "user-1", "10.1.0.1")
    catalog.machine("user", "192.0.2.9")
    becomes(
        [True], lambda: [bool(one["endpoints"]) for one in shop.slices("endpointslice-controller.k8s.io")]
    )
    before = catalog.call("GET", "catalog/nodes"), catalog.call("GET", "catalog/services")
    lines = [
        f"register user-1.user.{shop.name}.prod as user at 10.1.0.1 port 5000, passing",
        "create EndpointSlice user.prod.ipv4-5000-1 with 192.0.2.9",
    ]
    assert (0, lines) == ended(shop.sync(catalog.address, "--dry-run"))
    assert before == (catalog.call("GET", "catalog/nodes"), catalog.call("GET", "catalog/services"))
    assert [] == shop.slices()


def test_a_wrong_configuration_ends_the_start_with_one_line(shop, catalog, tmp_path):
    def error(*options, **more):
        code, (line,) = ended(shop.sync(catalog.address, *options, **more))
        assert 1 == code
        return line

    assert 'cannot list resource "services"' in error("--namespace", "default")
    config = shop.plane.kubeconfig("wrong-ca", shop.token, shop.name, ca=wrong_ca(tmp_path))
    assert "certificate is not trusted" in error(KUBECONFIG=str(config))
    catalog.machine("user", "192.0.2.9", node=f"prod-{shop.name}")
    assert "was not created by this sync" in error()
    assert {"192.0.2.9": "passing"} == catalog.statuses("user")


def test_the_kubeconfig_can_impersonate_and_name_the_server(shop, catalog):
    def dry_run(user, server_name):
        path = shop.plane.kubeconfig("impersonating", "token", shop.name)
        config = json.loads(path.read_text())
        config["users"][0]["user"]["as"] = user
        config["clusters"][0]["cluster"]["tls-server-name"] = server_name
        path.write_text(json.dumps(config))
        _, (line,) = ended(shop.sync(catalog.address, "--dry-run", KUBECONFIG=str(path)))
        return line

    assert 'User "nobody" cannot list' in dry_run("nobody", "kubernetes.default")
    assert "not valid for 'other.example'" in dry_run("nobody", "other.example")


def wrong_ca(folder):
    options = ("-newkey", "ed25519", "-nodes", "-subj", "/CN=other", "-keyout", "key.pem", "-out", "ca.pem")
    subprocess.run(["openssl", "req", "-x509", *options], cwd=folder, check=True, capture_output=True)
    return folder / "ca.pem"


def test_acls_block_only_their_service_and_hidden_instances_stay(shop, tmp_path):
    (documented,) = [block.code for block in blocks("docs/kubernetes.md") if block.language == "hcl"]
    rules, first_read, others = documented.replace("prod-shop", f"prod-{shop.name}").partition("node_prefix")
    reads = first_read + others
    with Cluster(tmp_path / "nodes", 1, acl="deny") as cluster:
        cluster["n1"].environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = ROOT_TOKEN
        cluster.start()
        catalog = Catalog(cluster["n1"].http, X_Consul_Token=ROOT_TOKEN)
        policy = catalog.call("PUT", "acl/policy", {"Name": "sync", "Rules": rules + reads})
        token = catalog.call("PUT", "acl/token", {"Policies": [{"Name": "sync"}]})["SecretID"]
        code, (line,) = ended(shop.sync(catalog.address))
        assert (1, True) == (code, "Use a token" in line)
        sync = start_both_ways(shop, catalog, RAFTREG_HTTP_TOKEN=token)

        shop.service("admin", "register")
        shop.pod("admin", "admin-1", "10.1.0.5")
        becomes(True, lambda: catalog.has_health("critical", 'lacks service:write "admin"'))
        doctor = catalog.call("GET", "raftreg/doctor?findings")
        assert "kubernetes-sync" in [finding["ID"] for finding in doctor["Findings"]]
        metrics = request(catalog.port, "GET", "/metrics", X_Consul_Token=ROOT_TOKEN).text
        assert 'raftreg_kubernetes_syncs{status="critical"} 1' in metrics
        shop.set_ready("user-1", False)
        becomes("critical", lambda: catalog.statuses("user")["10.1.0.1"])
        assert 1 == sync.log.read_text().count('lacks service:write "admin"')

        rules += 'service "admin" { policy = "write" }\n'
        catalog.call("PUT", f"acl/policy/{policy['ID']}", {"Name": "sync", "Rules": rules})
        catalog.machine("user", "192.0.2.10")
        logged(sync, "ACLs hide instances")
        assert {"192.0.2.9": True} == shop.imported()
        becomes({"10.1.0.5": "passing"}, lambda: catalog.statuses("admin"))

        catalog.call("PUT", f"acl/policy/{policy['ID']}", {"Name": "sync", "Rules": rules + reads})
        becomes({"192.0.2.9": True, "192.0.2.10": True}, shop.imported)
        becomes(True, lambda: catalog.has_health("passing"))


def test_instances_hidden_from_a_sync_without_a_token_stay(shop, tmp_path):
    with Cluster(tmp_path / "nodes", 1, acl="allow") as cluster:
        cluster["n1"].environ["RAFTREG_ACL_MANAGEMENT_TOKEN"] = ROOT_TOKEN
        cluster.start()
        catalog = Catalog(cluster["n1"].http, X_Consul_Token=ROOT_TOKEN)
        start_both_ways(shop, catalog)
        catalog.call("PUT", "acl/policy", {"Name": "hide", "Rules": 'node "vm" { policy = "deny" }'})
        catalog.call("PUT", f"acl/token/{ANONYMOUS}", {"Policies": [{"Name": "hide"}]})
        catalog.machine("user", "192.0.2.10")
        becomes(False, lambda: bool(shop.imported()) and catalog.has_health("passing"))
        assert {"192.0.2.9": True} == shop.imported()
        assert catalog.has_health("critical", "ACLs hide")


@pytest.mark.slow_client
def test_restarts_of_either_side_remove_nothing(shop, tmp_path):
    with Cluster(tmp_path / "nodes", 1) as cluster:
        cluster.start()
        catalog = Catalog(cluster["n1"].http)
        sync = start_both_ways(shop, catalog)
        before = catalog.rows("user"), shop.slices()
        shop.plane.stop_api()
        try:
            becomes(True, lambda: catalog.has_health("critical", "API server"))
        finally:
            shop.plane.start_api()
        becomes(True, lambda: catalog.has_health("passing"))
        assert before == (catalog.rows("user"), shop.slices())

        cluster["n1"].kill()
        logged(sync, "is lost")
        shop.pod("user", "user-2", "10.1.0.2")
        cluster.start()
        becomes("passing", lambda: catalog.statuses("user").get("10.1.0.2"))
        assert before == ([one for one in catalog.rows("user") if "user-2" not in str(one)], shop.slices())


@pytest.mark.slow_client
def test_a_silent_api_server_fails_the_check_and_a_paused_writer_is_replaced(shop, catalog):
    first = start_both_ways(shop, catalog)
    before = catalog.rows("user"), shop.slices()
    shop.plane.api_process.send_signal(signal.SIGSTOP)
    try:
        becomes(True, lambda: catalog.has_health("critical", "API server"))
    finally:
        shop.plane.api_process.send_signal(signal.SIGCONT)
    becomes(True, lambda: catalog.has_health("passing"))
    first.send_signal(signal.SIGSTOP)
    logged(shop.sync(catalog.address), "Both sides are in sync")
    first.send_signal(signal.SIGCONT)
    logged(first, "is lost")
    assert before == (catalog.rows("user"), shop.slices())
