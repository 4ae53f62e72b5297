"""The Helm chart, validated by Helm and the Kubernetes schemas."""

import base64
import json
import re
import subprocess

import pytest

from raftreg.config.settings import SETTINGS, parse_cluster_key
from tests.deploy.api_server import HELM, ApiServer
from tests.interop.installed import ROOT, needs, python_of

CHART = ROOT / "cluster" / "chart"
MANIFEST = ROOT / "cluster" / "kubernetes.yaml"
EVERYTHING = "backup.enabled=true,monitoring.enabled=true,sync.enabled=true,sync.cluster=prod"
VERSIONS = [f"1.{minor}.0" for minor in range(25, 38)]
JUDGE = """
import sys, yaml, kubernetes_validate
for document in yaml.safe_load_all(sys.stdin):
    if document["kind"] != "PodMonitor":  # It belongs to the Prometheus operator.
        for version in sys.argv[1:]:
            kubernetes_validate.validate(document, version, strict=True)
        print(document["kind"])
"""


TO_JSON = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"
HTTPS_ONLY = """
settings: {timing: wan, acl: deny, http: off, https: "0.0.0.0:8501", xds: "0.0.0.0:8502", admit: manual,
  nacos: "0.0.0.0:9501",
  log-json: false, audit-rotate-bytes: 104857600, dns-recursors: [10.0.0.1, 10.0.0.2]}
env: [{name: OTEL_SERVICE_NAME, value: registry}]
volumes: [{name: tls, secret: {secretName: tls}}]
volumeMounts: [{name: tls, mountPath: /tls}]
tokenSecret: root
caSecret: ca
backup: {enabled: true}
monitoring: {enabled: true, tokenSecret: metrics}
sync: {enabled: true, cluster: prod, tokenSecret: sync}
"""


def helm(*arguments, code=0):
    """Helm's output, or its error if `code` is not 0."""
    done = subprocess.run([HELM, *arguments], capture_output=True, text=True, check=False)
    assert code == done.returncode, done.stdout + done.stderr
    return done.stderr if code else done.stdout


def render(values="image=raftreg"):
    """The manifests of a first installation under the name raftreg."""
    return helm("template", "raftreg", CHART, "--set", values)


@needs("helm")
def test_chart_passes_strict_helm_lint():
    said = helm("lint", "--strict", CHART, "--set", EVERYTHING)
    assert "icon is recommended" in said
    assert 1 == said.count("[")


@needs("helm", "kubernetes")
def test_manifests_are_valid_for_all_supported_kubernetes_versions():
    command = [python_of("kubernetes"), "-c", JUDGE, *VERSIONS]
    judged = subprocess.run(command, input=render(EVERYTHING), capture_output=True, text=True, check=False)
    assert 0 == judged.returncode, judged.stderr
    assert {"StatefulSet", "Secret", "CronJob", "Deployment", "Role"} < set(judged.stdout.split())


@needs("helm")
def test_plain_manifests_match_the_chart():
    head, rest = MANIFEST.read_text().split("---\n", 1)
    assert "kubectl create secret generic raftreg-cluster-key" in head
    rendered = render("clusterKeySecret=raftreg-cluster-key")
    assert f"---\n{rest}" == rendered, (
        "helm template raftreg cluster/chart --set clusterKeySecret=raftreg-cluster-key"
    )


@needs("helm")
@pytest.mark.parametrize(
    "wrong",
    [
        "replicas=4",
        "replica=5",
        "storage.size=much",
        "backup.keep=0",
        "settings.http=off",
        "sync.enabled=true",
        "sync.cluster=Prod",
        "nodes.enabled=false",
    ],
)
def test_invalid_values_are_rejected(wrong):
    name = wrong.partition("=")[0].split(".")[0]
    assert name in helm("template", "raftreg", CHART, "--set", wrong, code=1)


@needs("helm")
def test_nodes_and_backups_get_the_token():
    named = "- name: RAFTREG_HTTP_TOKEN\n valueFrom:\n secretKeyRef:\n name: closed\n key: token\n"
    assert 2 == re.sub("\n +", "\n ", render(f"tokenSecret=closed,{EVERYTHING}")).replace(
        "\n - ", "\n- "
    ).count(named)
    assert "TOKEN" not in render(EVERYTHING)


@needs("helm")
def test_scaling_up_does_not_restart_running_pods():
    assert render("replicas=3,clusterKeySecret=k").replace("replicas: 3", "replicas: 5") == render(
        "replicas=5,clusterKeySecret=k"
    )


@needs("helm", "kubernetes", "etcd")
def test_cluster_key_survives_upgrades_and_uninstall(tmp_path):
    with ApiServer(tmp_path) as server:

        def key():
            return server.object("secrets/raftreg-cluster-key")["data"]["cluster.key"]

        server.helm("install", "raftreg", CHART)
        first = key()
        assert 32 == len(parse_cluster_key(base64.b64decode(first).decode()))
        server.helm("upgrade", "raftreg", CHART, "--set", "replicas=5")
        assert (5, first) == (server.object("statefulsets/raftreg")["spec"]["replicas"], key())
        server.helm("uninstall", "raftreg")
        server.helm("install", "raftreg", CHART)
        assert first == key()


@needs("helm", "kubernetes", "etcd")
def test_a_running_cluster_is_not_scaled_to_one_node(tmp_path):
    with ApiServer(tmp_path) as server:
        server.helm("install", "raftreg", CHART, "--set", "replicas=1")
        server.helm("upgrade", "raftreg", CHART, "--set", "replicas=3")
        server.report_ready("raftreg", 3)
        assert "without a quorum" in server.helm("upgrade", "raftreg", CHART, "--set", "replicas=1", code=1)
        assert 3 == server.object("statefulsets/raftreg")["spec"]["replicas"]
        # The other two were removed, or never started.
        server.report_ready("raftreg", 1)
        server.helm("upgrade", "raftreg", CHART, "--set", "replicas=1")
        assert 1 == server.object("statefulsets/raftreg")["spec"]["replicas"]


def by_kind(manifests):
    """The first document of each kind."""
    command = [python_of("kubernetes"), "-c", TO_JSON]
    parsed = subprocess.run(command, input=manifests, capture_output=True, text=True, check=True).stdout
    return {document["kind"]: document["spec"] for document in json.loads(parsed)[::-1] if "spec" in document}


@needs("helm", "kubernetes")
def test_values_set_node_settings(tmp_path):
    """The node accepts each as it is rendered. Ports, probes, backups and metrics follow them."""
    (tmp_path / "values.yaml").write_text(HTTPS_ONLY)
    manifests = helm("template", "raftreg", CHART, "--values", tmp_path / "values.yaml")
    command = [python_of("kubernetes"), "-c", JUDGE, VERSIONS[-1]]
    subprocess.run(command, input=manifests, capture_output=True, text=True, check=True)
    specs = by_kind(manifests)
    (node,) = specs["StatefulSet"]["template"]["spec"]["containers"]
    env = {variable["name"]: variable.get("value") for variable in node["env"]}
    assert len(env) == len(node["env"])
    parsers = {setting.name: (setting.parse, setting.variable) for setting in SETTINGS}
    expected = {
        "timing": "wan",
        "acl": "deny",
        "http": "off",
        "admit": "manual",
        "rejoin": "auto",
        "log-json": False,
    }
    for name, value in (expected | {"audit-rotate-bytes": 104857600}).items():
        parse, variable = parsers[name]
        assert value == parse(env[variable])
    assert ("10.0.0.1,10.0.0.2", "registry") == (env["RAFTREG_DNS_RECURSORS"], env["OTEL_SERVICE_NAME"])
    assert "$(RAFTREG_HTTP_TOKEN)" == env["RAFTREG_ACL_MANAGEMENT_TOKEN"]
    assert "https://127.0.0.1:8501" == env["RAFTREG_HTTP_ADDR"]
    assert {"name": "tls", "mountPath": "/tls"} in node["volumeMounts"]
    assert {"path": "/readyz", "port": "https", "scheme": "HTTPS"} == node["readinessProbe"]["httpGet"]
    assert [8501, 9501, 8502, 53, 53] == [port["port"] for port in specs["Service"]["ports"]]
    (backup,) = specs["CronJob"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert "https://raftreg:8501" == backup["env"][0]["value"]
    (sync,) = specs["Deployment"]["template"]["spec"]["containers"]
    values = [one["value"] for one in sync["env"]]
    assert [
        "https://raftreg:8501",
        "/etc/raftreg/ca.pem",
        "server.dc1.consul",
        "/etc/raftreg-token/token",
    ] == values
    volumes = specs["Deployment"]["template"]["spec"]["volumes"]
    assert ["ca", "sync"] == [one["secret"]["secretName"] for one in volumes]
    (endpoint,) = specs["PodMonitor"]["podMetricsEndpoints"]
    assert ("https", "metrics") == (endpoint["scheme"], endpoint["authorization"]["credentials"]["name"])


@needs("helm", "kubernetes")
def test_prometheus_gets_the_token_and_the_labels_of_dashboard_and_alerts():
    """By default the operator names the job after the PodMonitor, and sets no label node."""
    (endpoint,) = by_kind(render(f"tokenSecret=root,{EVERYTHING}"))["PodMonitor"]["podMetricsEndpoints"]
    assert {"name": "root", "key": "token"} == endpoint["authorization"]["credentials"]
    labels = {
        rule["targetLabel"]: rule.get("replacement") or rule["sourceLabels"]
        for rule in endpoint["relabelings"]
    }
    assert {"job": "raftreg", "node": ["__meta_kubernetes_pod_name"]} == labels


@needs("helm")
def test_settings_that_the_chart_manages_are_rejected():
    """They would break the names by which the pods find each other."""
    assert "peers" in helm("template", "raftreg", CHART, "--set", "settings.peers=x", code=1)


@needs("helm")
def test_values_of_an_older_release_render_the_same():
    """After helm upgrade --reuse-values, newer values have no defaults."""
    assert render("clusterKeySecret=k") == render("clusterKeySecret=k,settings=null,env=null")


@needs("helm")
def test_a_single_node_does_not_wait_for_others_to_stop():
    """The cluster can never do without it."""
    assert [False, True] == ["--to-stop" in render(f"replicas={count}") for count in (1, 3)]


@needs("helm")
@pytest.mark.parametrize(
    ("values", "address"),
    [
        ("caSecret=ca", "https://raftreg:8501"),
        ("caSecret=", "http://raftreg:8500"),
        ("caSecret=ca,settings.tls-client-ca-file=/ca", "http://raftreg:8500"),
        (
            "caSecret=ca,settings.tls-client-ca-file=/ca,sync.env[0].name=RAFTREG_CLIENT_CERT",
            "https://raftreg:8501",
        ),
    ],
)
def test_the_sync_uses_https_or_the_installation_says_why_not(values, address):
    values = f"{EVERYTHING},settings.https=0.0.0.0:8501,{values}"
    output = helm("install", "raftreg", CHART, "--dry-run=client", "--set", values)
    assert f'"{address}"' in output
    assert address.startswith("http:") == ("the sync uses plain HTTP" in output)


@needs("helm")
@pytest.mark.parametrize(
    ("values", "warned"),
    [
        ("tokenSecret=", []),
        ("tokenSecret=root", ["Prometheus", "The sync"]),
        ("tokenSecret=root,monitoring.tokenSecret=metrics", ["The sync"]),
        ("tokenSecret=root,monitoring.tokenSecret=root,sync.tokenSecret=sync", ["Prometheus"]),
        ("tokenSecret=root,monitoring.enabled=false,sync.enabled=false", []),
    ],
)
def test_the_installation_says_who_gets_the_management_token(values, warned):
    output = helm("install", "raftreg", CHART, "--dry-run=client", "--set", f"{EVERYTHING},{values}")
    assert warned == [
        who for who in ("Prometheus", "The sync") if f"{who} gets the management token" in output
    ]


@needs("helm", "kubernetes")
def test_the_sync_gets_variables_volumes_and_pull_secrets():
    values = "sync.env[0].name=A,sync.volumes[0].name=tls,sync.volumeMounts[0].name=tls,imagePullSecrets[0].name=pull"
    specs = by_kind(render(f"{EVERYTHING},tokenSecret=root,{values}"))
    pod = specs["Deployment"]["template"]["spec"]
    assert {"name": "A"} in pod["containers"][0]["env"]
    assert {"name": "tls"} in pod["containers"][0]["volumeMounts"]
    assert {"name": "tls"} in pod["volumes"]
    assert "root" == pod["volumes"][0]["secret"]["secretName"]
    for spec in (specs["Deployment"], specs["StatefulSet"], specs["CronJob"]["jobTemplate"]["spec"]):
        assert [{"name": "pull"}] == spec["template"]["spec"]["imagePullSecrets"]
