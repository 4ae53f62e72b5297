"""`raftreg export kubernetes`: services outside of a Kubernetes cluster as manifests for it."""

import subprocess

from raftreg.cli.services.export import make_manifests
from tests.deploy.test_chart import JUDGE, VERSIONS
from tests.interop.installed import needs, python_of


def _register(cli, name, address, port, *more):
    cli.output("services", "register", name, "--address", address, "--port", str(port), *more)


def _instance(address, port=80, status="passing"):
    check = {"Status": status, "CheckID": "c", "Node": "n1", "Output": ""}
    service = {"ID": address, "Address": address, "Port": port}
    return {"Service": service, "Node": {"Address": "10.0.0.1"}, "Checks": [check]}


def test_a_service_becomes_a_service_with_its_endpoints(cli):
    """Those that fail a check are not ready, and what pods cannot reach is left out with a reason."""
    _register(cli, "Pay_API", "10.0.0.7", 8080)
    _register(cli, "Pay_API", "10.0.0.8", 8080, "--id", "p2", "--check-tcp", "127.0.0.1:1")
    _register(cli, "Pay_API", "127.0.0.1", 8080, "--id", "p3")
    _register(cli, "Pay_API", "db.example", 8080, "--id", "p4")
    result = cli.run("export", "kubernetes", "Pay_API", "--port", "80", "--namespace", "shop")
    assert 0 == result.exit_code
    assert [
        "raftreg: skipped p3: pods cannot reach 127.0.0.1",
        "raftreg: skipped p4: db.example is a host name, but Kubernetes needs an IP address",
    ] == sorted(result.stderr.splitlines())
    text = result.stdout
    assert 2 == text.count("---\n") == text.count('namespace: "shop"')
    assert '\nkind: "Service"\nmetadata:\n  name: "pay-api"\n' in text
    assert '    kubernetes.io/service-name: "pay-api"\n' in text
    assert '  - addresses:\n      - "10.0.0.7"\n    conditions:\n      ready: true\n' in text
    assert '  - addresses:\n      - "10.0.0.8"\n    conditions:\n      ready: false\n' in text


def test_each_port_and_family_has_a_slice():
    """One slice has one port and one kind of address, and at most 1,000 endpoints."""
    many = [_instance(f"10.1.{number // 250}.{number % 250 + 1}") for number in range(1001)]
    service, *slices = make_manifests("web", [*many, _instance("10.0.0.2", 81), _instance("fd00::2", 80)])
    assert [80] == [port["port"] for port in service["spec"]["ports"]]
    assert "PreferDualStack" == service["spec"]["ipFamilyPolicy"]
    assert [("IPv4", 80, 1000), ("IPv4", 80, 1), ("IPv4", 81, 1), ("IPv6", 80, 1)] == [
        (one["addressType"], one["ports"][0]["port"], len(one["endpoints"])) for one in slices
    ]
    assert 4 == len({one["metadata"]["name"] for one in slices})


def test_addresses_are_canonical():
    """Kubernetes rejects a whole slice for one address in another spelling, such as Java's."""
    _, ipv4, ipv6 = make_manifests("web", [_instance("2001:DB8:0:0:0:0:0:1"), _instance("::ffff:10.0.0.2")])
    assert [["10.0.0.2"], ["2001:db8::1"]] == [one["endpoints"][0]["addresses"] for one in (ipv4, ipv6)]


def test_the_help_recommends_a_command_that_replaces_no_service(cli):
    assert "| kubectl create -f -" in cli.output("export", "kubernetes", "--help")


def test_a_service_without_instances_loses_its_endpoints(cli):
    """`kubectl apply` then takes the address of the last instance away, whatever its kind was."""
    result = cli.run("export", "kubernetes", "gone", "--port", "80")
    assert 0 == result.exit_code
    assert (
        "raftreg: gone has no instance that pods can reach, so it gets no endpoints" == result.stderr.strip()
    )
    assert ['kind: "Service"', 'kind: "EndpointSlice"', 'kind: "EndpointSlice"'] == [
        line for line in result.stdout.splitlines() if line.startswith("kind")
    ]
    assert 2 == result.stdout.count("\nendpoints: []\n")
    without_port = cli.run("export", "kubernetes", "gone")
    assert "its Service is not printed: add --port" in without_port.stderr
    assert 2 == without_port.stdout.count("\nports: []\n") == without_port.stdout.count("kind:")


def test_a_slice_keeps_its_name():
    """So a later manifest replaces it. Kubernetes lets no slice change the kind of its addresses."""
    names = {"IPv4": "web-ipv4", "IPv6": "web-ipv6"}
    for instances in (
        [],
        [_instance("10.0.0.2")],
        [_instance("fd00::2")],
        [_instance("10.0.0.2"), _instance("fd00::2")],
    ):
        slices = [one for one in make_manifests("web", instances, 80) if one["kind"] == "EndpointSlice"]
        assert slices
        assert all(names[one["addressType"]] == one["metadata"]["name"] for one in slices)


def test_unexportable_services_get_a_one_line_error(cli):
    _register(cli, "a.b", "10.0.0.7", 80)
    _register(cli, "a-b", "10.0.0.7", 80)
    assert '"a.b" and "a-b" would both be named "a-b"' in cli.failure("export", "kubernetes", "a.b", "a-b")
    assert "start with a letter" in cli.failure("export", "kubernetes", "123")


@needs("kubernetes")
def test_manifests_are_valid_for_all_supported_kubernetes_versions(cli):
    _register(cli, "judged", "10.0.0.7", 8080)
    command = [python_of("kubernetes"), "-c", JUDGE, *VERSIONS]
    manifests = cli.output("export", "kubernetes", "judged") + cli.run("export", "kubernetes", "gone").stdout
    judged = subprocess.run(command, input=manifests, capture_output=True, text=True, check=False)
    assert (0, "Service\n" + 3 * "EndpointSlice\n") == (judged.returncode, judged.stdout), judged.stderr
