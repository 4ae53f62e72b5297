"""What the sync plans for one Service."""

import json

import pytest

from raftreg.kubernetes import plan
from raftreg.kubernetes.catalog import _batches

SCOPE = plan.SyncScope("prod", "shop")


def service(**annotations):
    annotations = {f"raftreg/{key}": value for key, value in annotations.items()}
    spec = {"ports": [{"name": "http", "port": 80, "protocol": "TCP"}], "ipFamilies": ["IPv4"]}
    return {"metadata": {"name": "web", "uid": "u", "annotations": annotations}, "spec": spec}


def addresses(count):
    return [f"10.1.{number // 250}.{number % 250 + 1}" for number in range(count)]


def pods(ready_by_address, manager="controller", **annotations):
    endpoints = [
        {"addresses": [one], "conditions": {"ready": ready}} for one, ready in ready_by_address.items()
    ]
    labels = {"endpointslice.kubernetes.io/managed-by": manager}
    one = {"metadata": {"labels": labels}, "ports": [{"name": "http", "port": 5000}], "endpoints": endpoints}
    resource = service(**annotations)
    return plan.pod_instances(SCOPE, resource, plan.service_options(resource), [one], {}, pytest.fail)


def slices(hosts, current, skipped=None):
    rows = [{"Service": {"ID": one, "Address": one, "Port": 1}, "Checks": []} for one in hosts]
    options = plan.service_options(service())
    return plan.imported_slices(
        SCOPE, service(), options, rows, current, lambda name, _: skipped.append(name)
    )


@pytest.mark.parametrize(
    "annotations",
    [
        {"name": ""},
        {"name": "a/b"},
        {"name": "Consul"},
        {"name": "raftreg-sync"},
        {"port": "80"},
        {"tag": "misspelled"},
        {"tags": "x" * 5000},
        {"meta": "team"},
        {"meta": "a b=c"},
        {"meta": "consul-x=1"},
        {"meta": "kubernetes-cluster=other"},
        {"meta": "a=" + "é" * 257},
        {"meta": ",".join(f"k{number}=v" for number in range(60))},
        {"meta": '{"a": 1}'},
        {"meta": '{"a": "\\ud800"}'},
        {"meta": '{"a":' * 5000},
    ],
    ids=lambda annotations: str(annotations)[:30],
)
def test_an_invalid_annotation_is_named(annotations):
    with pytest.raises(plan.InvalidAnnotation, match=f"raftreg/{next(iter(annotations))}"):
        plan.service_options(service(**annotations))


@pytest.mark.parametrize("text", ["a=1, b = x=y", "a=1\r\nb=x=y\r\n", '{"a": "1", "b": "x=y"}'])
def test_metadata_is_a_list_or_json(text):
    assert {"a": "1", "b": "x=y"} == plan.service_options(service(meta=text)).meta


@pytest.mark.parametrize("manager", ["raftreg-sync", "raftreg"])
def test_imported_and_exported_slices_are_not_registered(manager):
    assert {} == pods({"10.1.0.1": True}, manager)


def test_one_changed_pod_is_one_operation():
    before = dict.fromkeys(addresses(300), True)
    (write,) = plan.instance_writes("n", pods(before | {"10.1.0.7": False}), pods(before))
    assert ["critical"] == [operation["Check"]["Check"]["Status"] for operation in write.operations]


def phases(before, after):
    """Return the address and new status of each write, by phase."""
    changes = plan.instance_changes(after, before)
    current = dict(before)
    written = {}
    for phase in plan.PHASES:
        for write in plan.instance_writes("n", phase(changes, current), current):
            old = current.pop(write.id, None)
            if write.result:
                current[write.id] = write.result
            address = (write.result or old).service["Address"]
            written.setdefault(phase.__name__, {})[address] = write.result and write.result.status
    assert after == current
    return list(written.items())


def test_what_takes_traffic_away_is_written_first_and_separately():
    before = pods({"10.1.0.1": True, "10.1.0.2": True, "10.1.0.3": True, "10.1.0.4": False})
    after = pods({"10.1.0.1": True, "10.1.0.2": False, "10.1.0.4": True, "10.1.0.5": None})
    assert [
        ("withdrawals", {"10.1.0.2": "critical", "10.1.0.3": None}),
        ("recoveries", {"10.1.0.4": "passing"}),
        ("additions", {"10.1.0.5": "passing"}),
    ] == phases(before, after)


def test_the_last_passing_pod_leaves_after_its_successor_has_come():
    expected = [("successor", {"10.1.0.2": "passing"}), ("withdrawals", {"10.1.0.1": None})]
    assert expected == phases(pods({"10.1.0.1": True}), pods({"10.1.0.2": True}))


def named_pod(name, address, *, port=5000, conditions=None, current=None):
    endpoint = {"addresses": [address], "conditions": conditions, "targetRef": {"kind": "Pod", "name": name}}
    one = {"metadata": {}, "ports": [{"name": "http", "port": port}], "endpoints": [endpoint]}
    options = plan.service_options(service())
    return plan.pod_instances(SCOPE, service(), options, [one], current or {}, lambda *_: None)


def test_a_pod_with_a_new_address_first_fails_at_the_old_one():
    other = named_pod("db-1", "10.1.0.9")
    expected = [("withdrawals", {"10.1.0.1": "critical"}), ("updates", {"10.1.0.2": "passing"})]
    assert expected == phases(other | named_pod("db-0", "10.1.0.1"), other | named_pod("db-0", "10.1.0.2"))


@pytest.mark.parametrize("conditions", [{"serving": False}, {"serving": True, "terminating": True}])
def test_publishing_unready_addresses_does_not_make_pods_pass(conditions):
    (pod,) = named_pod("a", "10.1.0.1", conditions={"ready": True} | conditions).values()
    assert "critical" == pod.status


def test_only_the_same_pod_keeps_a_port_that_its_slice_lacks():
    current = named_pod("old", "10.1.0.1")
    assert current == named_pod("old", "10.1.0.1", port=None, current=current)
    assert {} == named_pod("new", "10.1.0.1", port=None, current=current)


@pytest.mark.parametrize("tags", ["", "x" * 4000], ids=["small", "large"])
def test_transactions_are_bounded_and_never_separate_an_instance_from_its_check(tags):
    writes = plan.instance_writes("n", pods(dict.fromkeys(addresses(300), False), tags=tags), {})
    batches = [[step for write in batch for step in write.operations] for batch in _batches(writes)]
    assert 600 == sum(map(len, batches))
    for batch in batches:
        assert (True, 0, True) == (len(batch) < 128, len(batch) % 2, len(json.dumps(batch)) < 140_000)


def test_endpoints_stay_in_their_slice_and_surplus_slices_are_deleted_last():
    hosts = addresses(2001)
    current = slices(hosts, {})
    assert [1000, 1000, 1] == [len(one["endpoints"]) for one in current.values()]
    assert ["update"] == [
        write.verb for write in plan.slice_writes(slices(["10.0.0.1", *hosts], current), current)
    ]
    assert ["update", "delete"] == [
        write.verb for write in plan.slice_writes(slices(hosts[1:], current), current)
    ]


def test_only_addresses_that_kubernetes_accepts_are_imported_once_each():
    invalid, skipped = (
        ["2001:db8::1", "fd00::1%eth0", "::ffff:127.0.0.1", "169.254.0.1", "010.0.0.1", "db"],
        [],
    )
    (one,) = slices([*invalid, "10.0.0.1", "::ffff:10.0.0.1"], {}, skipped).values()
    assert (invalid, [["10.0.0.1"]]) == (skipped, [endpoint["addresses"] for endpoint in one["endpoints"]])


def test_labels_that_others_add_to_a_slice_cause_no_write():
    desired = slices(["10.0.0.1"], {})
    current = json.loads(json.dumps(desired))
    current["web.prod.ipv4-1-1"]["metadata"]["labels"]["team"] = "a"
    assert [] == plan.slice_writes(desired, current)
