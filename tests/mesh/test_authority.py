"""Enabling the mesh, its configuration, and the rotation of roots."""

import asyncio
import logging
import shutil

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from raftreg.mesh.authority import DAY_S, ROOTS_MAX, CaChange, RootDuty, changed_ca
from raftreg.mesh.names import DISABLED
from raftreg.state import State
from raftreg.state.commands import LevelRaise
from raftreg.tls.derived_ca import pem_of
from raftreg.versions import MESH
from tests.api.in_process import run
from tests.asynchronous import async_test
from tests.mesh.harness import CONFIGURATION, LEAF, ROOTS, ROTATE, certificate, enable, openssl_accepts


async def roots(node):
    return (await node.get(ROOTS)).json["Roots"]


@pytest.mark.parametrize(
    "path", [CONFIGURATION, ROOTS, f"{ROOTS}?index=5", "/v1/agent/connect/ca/roots", f"{LEAF}web"]
)
@async_test(run)
async def test_routes_respond_as_before_until_the_mesh_is_enabled(node, *, path):
    reply = await node.get(path)
    assert (reply.status, reply.text) == (500, DISABLED)


@async_test(run)
async def test_enabling_needs_the_feature_level(node):
    await node.registry.write(LevelRaise(MESH - 1))
    reply = await node.put(CONFIGURATION, {})
    assert (reply.status, f"feature level {MESH}" in reply.text) == (409, True)


@async_test(run)
async def test_enabling_again_changes_nothing(node):
    await enable(node, LeafCertTTL="1h")
    index, configuration = node.registry.state.index, (await node.get(CONFIGURATION)).json
    assert configuration["Config"] == {"LeafCertTTL": "1h"}
    for body in ({}, configuration):
        assert (await node.put(CONFIGURATION, body)).status == 200
    assert node.registry.state.index == index


@async_test(run)
async def test_concurrent_requests_create_one_ca(node):
    await node.registry.write(LevelRaise(MESH))
    replies = await asyncio.gather(*(node.put(CONFIGURATION, {}) for _ in range(5)))
    ca = node.registry.state.mesh_ca.record
    assert ({reply.status for reply in replies}, ca.create_index) == ({200}, ca.modify_index)


@async_test(run)
async def test_roots_have_consuls_fields(node):
    await enable(node)
    reply = await node.get("/v1/agent/connect/ca/roots")
    (root,) = reply.json["Roots"]
    assert reply.json["TrustDomain"] == root["ExternalTrustDomain"] + ".consul"
    assert (root["ID"], root["Active"], root["IntermediateCerts"]) == (reply.json["ActiveRootID"], True, None)
    assert int(root["NotAfter"][:4]) - int(root["NotBefore"][:4]) in (10, 11)
    assert int(reply.headers["X-Consul-Index"]) == root["ModifyIndex"]
    assert (await node.get(f"{ROOTS}?pem=true")).text == root["RootCert"]
    assert (await node.get(f"{ROOTS}?pem=maybe")).status == 400


@async_test(run)
async def test_other_lifetimes_are_accepted_with_a_warning(node):
    await enable(node)
    config = {"IntermediateCertTTL": "8760h", "rotation_period": "2160h", "LeafCertTTL": 72 * 3600 * 10**9}
    reply = await node.put(CONFIGURATION, {"Provider": "consul", "Config": config})
    assert "no effect: RotationPeriod IntermediateCertTTL" in reply.headers["Warning"]
    assert (await node.get(CONFIGURATION)).json["Config"] == {"LeafCertTTL": "72h0m0s"}


BAD_CONFIGURATIONS = [
    ("Provider", {"Provider": "vault", "Config": {"Address": "https://vault"}}),
    *(
        ("LeafCertTTL", {"Config": {"LeafCertTTL": ttl}})
        for ttl in ("29s", "721h", "-1h", "x", 0, 60, True, [])
    ),
    ("PrivateKey", {"Config": {"PrivateKey": "key"}}),
    ("PrivateKey", {"Config": {"PrivateKey": pem_of(ec.generate_private_key(ec.SECP384R1()))}}),
    ("PrivateKey", {"Config": {"PrivateKey": pem_of(ed25519.Ed25519PrivateKey.generate())}}),
    ("PrivateKeyType", {"Config": {"PrivateKeyType": "rsa"}}),
    ("PrivateKeyBits", {"Config": {"PrivateKeyBits": 384}}),
    ("RootCert", {"Config": {"RootCert": "certificate"}}),
    ("LeafTTL", {"Config": {"LeafTTL": "1h"}}),
    ("LeafCertTTL", {"LeafCertTTL": "1h"}),
]


@async_test(run)
async def test_a_bad_configuration_names_its_field_and_changes_nothing(node):
    await enable(node)
    index = node.registry.state.index
    for field, body in BAD_CONFIGURATIONS:
        reply = await node.put(CONFIGURATION, body)
        assert (reply.status, field in reply.text, "BEGIN" in reply.text) == (400, True, False), body
    assert node.registry.state.index == index


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@async_test(run)
async def test_each_side_may_reload_first_after_a_rotation(node, *, tmp_path):
    clock = await enable(node)

    async def current():
        return (await node.get(f"{ROOTS}?pem")).text, (await node.get(f"{LEAF}db")).json["CertPEM"]

    old_roots, old_chain = await current()
    clock.shift_s = 2
    assert (await node.call("POST", ROTATE)).status == 200
    new_roots, new_chain = await current()
    assert (new_roots.count("BEGIN"), new_chain.count("BEGIN")) == (2, 2)
    for trusted in (old_roots, new_roots):
        for chain in (old_chain, new_chain):
            for purpose in ("sslclient", "sslserver"):
                assert openssl_accepts(tmp_path, trusted, chain, "-purpose", purpose)
    assert (await node.call("POST", f"{ROTATE}?revoke")).status == 200
    last_roots, last_chain = await current()
    assert openssl_accepts(tmp_path, last_roots, last_chain, "-verify_hostname", "db.service.consul")
    assert not any(openssl_accepts(tmp_path, last_roots, chain) for chain in (old_chain, new_chain))


@async_test(run)
async def test_a_new_private_key_rotates_once_and_is_never_revealed(node, *, caplog):
    caplog.set_level(logging.DEBUG)
    await enable(node)
    key = ec.generate_private_key(ec.SECP256R1())
    for _ in range(2):
        assert (await node.put(CONFIGURATION, {"Config": {"PrivateKey": pem_of(key)}})).status == 200
    active, _ = await roots(node)
    assert certificate(active["RootCert"]).public_key() == key.public_key()
    paths = (CONFIGURATION, ROOTS, f"{LEAF}web", "/v1/raftreg/activity", "/v1/raftreg/events?since=1")
    texts = [(await node.get(path)).text for path in paths]
    texts += [caplog.text, repr(node.registry.state.mesh_ca.record)]
    assert not any(pem_of(key).splitlines()[2] in text for text in texts)


@async_test(run)
async def test_a_second_rotation_has_to_wait_five_minutes(node):
    clock = await enable(node)
    retried = [await node.call("POST", ROTATE, headers={"Idempotency-Key": "a"}) for _ in range(2)]
    assert [(reply.status, len(reply.json["Roots"])) for reply in retried] == [(200, 2)] * 2
    clock.shift_s = 290
    reply = await node.call("POST", ROTATE)
    assert (reply.status, "five minutes" in reply.text, len(await roots(node))) == (409, True, 2)
    for _ in range(ROOTS_MAX):
        clock.shift_s += 301
        reply = await node.call("POST", ROTATE)
    assert (reply.status, "--revoke" in reply.text, len(await roots(node))) == (409, True, ROOTS_MAX)


@async_test(run)
async def test_an_old_root_is_listed_until_its_longest_leaf_has_expired(node):
    clock, duty = await enable(node), RootDuty(node.registry)
    expiry_s = certificate((await node.get(f"{LEAF}web")).json["CertPEM"]).not_valid_after_utc.timestamp()
    await node.put(CONFIGURATION, {"Config": {"LeafCertTTL": "30s"}})
    await node.call("POST", ROTATE)
    clock.shift_s = expiry_s - clock.wall()
    await duty.step()
    reply = await node.get(ROOTS)
    assert [root["Active"] for root in reply.json["Roots"]] == [True, False]
    waiting = asyncio.create_task(node.get(f"{ROOTS}?index={reply.headers['X-Consul-Index']}"))
    clock.shift_s = DAY_S + 10
    await duty.step()
    assert [root["Active"] for root in (await waiting).json["Roots"]] == [True]


@async_test(run)
async def test_the_leader_rotates_a_root_in_its_last_year(node):
    clock, duty = await enable(node), RootDuty(node.registry)
    for days, count in ((9 * 365, 1), (9 * 365 + 4, 2), (9 * 365 + 4, 2), (9 * 365 + 6, 1)):
        clock.shift_s = days * DAY_S
        await duty.step()
        assert len(await roots(node)) == count


@async_test(run)
async def test_a_snapshot_keeps_the_ca(node):
    await enable(node)
    await node.call("POST", ROTATE)
    loaded = State()
    loaded.load(node.registry.state.dump())
    assert loaded.mesh_ca.record == node.registry.state.mesh_ca.record


@async_test(run)
async def test_a_rotation_after_a_restore_repeats_no_name_and_no_serial_number(node):
    clock = await enable(node)
    backup = node.registry.state.mesh_ca.record
    rotations = [changed_ca(backup, CaChange(rotate=True), clock, backup.changed_s) for _ in range(2)]
    lost, new = (certificate(ca.roots[0].pem) for ca in rotations)
    assert lost.serial_number != new.serial_number
    assert lost.subject != new.subject
