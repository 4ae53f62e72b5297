"""Random sequences of everything that touches configuration, on a real node, compared with a simple model.

Set RAFTREG_SEEDS to try more sequences. A failure prints the steps that led to it.
"""

import copy
import json
import os
import random
import shlex
import tempfile
from base64 import b64decode, b64encode
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from raftreg.registry import Registry
from raftreg.server import node as server
from raftreg.state import State
from raftreg.state.tables import size_of
from tests.cli.test_cli import Runner
from tests.configuration.center import BASE
from tests.dev_node import DevNode
from tests.e2e.cluster import request, wait_until

SEEDS, STEPS = int(os.environ.get("RAFTREG_SEEDS", "6")), 150
PREFIXES = ("app/", "app/db/", "app2/")
KEYS = ("app/a", "app/b", "app/db/a", "app/db/b", "app2/a", "app2/b")
LOCKABLE = ("app/a", "app2/a")
INSTANCES = ("web~h1", "web~h2")
INVALID = b"{"  # begins a value that is not JSON


@dataclass
class Staged:
    changes: dict
    instances: list
    has_steps: bool
    fetched: set = field(default_factory=set)


@dataclass
class Model:
    """All that a backup contains. `past` has each key's versions as (step, value), and `points` the state by step."""

    values: dict = field(default_factory=dict)
    holders: dict = field(default_factory=dict)
    sessions: dict = field(default_factory=dict)
    rules: dict = field(default_factory=dict)
    running: dict = field(default_factory=dict)
    ended: dict = field(default_factory=dict)
    past: dict = field(default_factory=lambda: {key: [(0, None)] for key in KEYS})
    once_locked: set = field(default_factory=set)
    points: list = field(default_factory=list)
    step: int = 0

    def rule_of(self, key):
        return max((prefix for prefix in self.rules if key.startswith(prefix)), key=len, default=None)

    def rejects(self, changes):
        return any(
            value and value.startswith(INVALID) and self.rules.get(self.rule_of(key), {}).get("Format")
            for key, value in changes.items()
        )

    def write(self, changes):
        for key, value in changes.items():
            if value == self.values.get(key):
                continue
            self.abort(key.__eq__)
            self.past[key].append((self.step, value))
            self.values[key] = value
            if value is None:
                del self.values[key]
                self.holders.pop(key, None)
        self.trim()

    def trim(self):
        for key in KEYS:
            if self.rule_of(key) is None:
                self.forget(key)
            elif key not in self.once_locked:
                del self.past[key][: -1 - self.rules[self.rule_of(key)]["History"]]

    def forget(self, key):
        self.past[key] = [(self.step, self.values.get(key))]

    def abort(self, is_hit):
        hit = [name for name, rollout in self.running.items() if any(map(is_hit, rollout.changes))]
        for name in hit:
            self.end(name, "aborted")
        return hit

    def end(self, name, status):
        self.ended[name], rollout = status, self.running.pop(name)
        if status == "promoted":
            self.write(rollout.changes)

    def seen_by(self, instance):
        values = dict(self.values)
        for rollout in self.running.values():
            values |= rollout.changes if instance in rollout.instances else {}
        return {key: value for key, value in values.items() if value is not None}


class Scenario:
    """Each `do_` method makes a request, checks the response, and updates the model."""

    def __init__(self, node, state, seed):
        self.state = state
        self.node, self.cli, self.random = node, Runner(node.address), random.Random(seed)
        self.model, self.backups, self.count, self.outcomes = Model(), [], 0, Counter()
        for number in (1, 2):
            service = {"Service": "web", "ID": "web"}
            self.ok(
                "PUT",
                "/v1/catalog/register",
                {"Node": f"h{number}", "Address": f"192.0.2.{number}", "Service": service},
            )

    def call(self, method, target, body=None):
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        reply = request(self.node.port, method, target if target.startswith("/") else BASE + target, data)
        if method != "GET" and target != "/v1/kv/clock":
            print(self.model.step, method, target, str(body)[:200], "->", reply.status, reply.body[:300])
        return reply

    def ok(self, method, target, body=None):
        reply = self.call(method, target, body)
        assert 200 == reply.status, reply
        return json.loads(reply.body or b"null")

    def rows(self, target):
        reply = self.call("GET", target)
        assert reply.status in (200, 404), reply
        return json.loads(reply.body) if reply.status == 200 else []

    def values(self, target="/v1/kv/app?recurse"):
        return {row["Key"]: b64decode(row["Value"]) for row in self.rows(target)}

    def value_for(self, key, deletes=0.0):
        """Return a value that is new, unless it is the current one."""
        self.count += 1
        chance = self.random.random()
        if chance < deletes:
            return None
        if chance > 0.8 and key in self.model.values:
            return self.model.values[key]
        return (INVALID if self.random.random() < 0.1 else b"") + b"%d" % self.count

    def changes(self, keys=KEYS):
        chosen = self.random.sample(keys, min(len(keys), self.random.randint(1, 3)))
        return {key: self.value_for(key, deletes=0.2) for key in chosen}

    def do_put(self):
        key = self.random.choice(KEYS)
        change = {key: self.value_for(key, deletes=0.2)}
        reply = self.call("DELETE" if change[key] is None else "PUT", f"/v1/kv/{key}", change[key])
        assert (400 if self.model.rejects(change) else 200) == reply.status
        self.model.write(change if reply.status == 200 else {})

    def do_delete_tree(self):
        prefix = self.random.choice(PREFIXES)
        self.ok("DELETE", f"/v1/kv/{prefix}?recurse")
        if deleted := {key: None for key in self.model.values if key.startswith(prefix)}:
            self.model.abort(lambda key: key.startswith(prefix))
            self.model.write(deleted)

    def do_transaction(self):
        changes, conflicts = self.changes(), self.random.random() < 0.2
        steps = [
            {
                "Verb": "delete" if value is None else "set",
                "Key": key,
                "Value": b64encode(value or b"").decode(),
            }
            for key, value in changes.items()
        ]
        steps += [{"Verb": "check-index", "Key": "clock", "Index": 1}] * conflicts
        reply = self.call("PUT", "/v1/txn", [{"KV": step} for step in steps])
        assert reply.status in ((400, 409) if conflicts or self.model.rejects(changes) else (200,))
        self.model.write(changes if reply.status == 200 else {})

    def do_lock(self):
        model, key = self.model, self.random.choice(LOCKABLE)
        session = model.holders.get(key)
        if session is not None and self.random.random() < 0.4:
            self.ok("PUT", f"/v1/session/destroy/{session}")
            del model.holders[key]
            if model.sessions[session] == "delete":
                model.past[key].append((model.step, None))
                del model.values[key]
            return
        verb, value = "acquire" if session is None else "release", self.value_for(key)
        if session is None:
            behavior = self.random.choice(("release", "delete"))
            session = self.ok("PUT", "/v1/session/create", {"Behavior": behavior, "LockDelay": "0s"})["ID"]
            model.sessions[session] = behavior
        reply = self.call("PUT", f"/v1/kv/{key}?{verb}={session}", value)
        if model.rejects({key: value}):
            assert 400 == reply.status
            return
        assert b"true" == reply.body.strip()
        model.once_locked.add(key)
        model.abort(key.__eq__)
        model.write({key: value})
        if model.holders.pop(key, None) is None:
            model.holders[key] = session

    def do_rule(self):
        model, prefix = self.model, self.random.choice(PREFIXES)
        if prefix in model.rules and self.random.random() < 0.25:
            self.ok("DELETE", f"rules/{prefix}")
            for key in [key for key in KEYS if model.rule_of(key) == prefix]:
                model.forget(key)
            del model.rules[prefix]
            model.abort(lambda key: model.rule_of(key) is None)
        else:
            model.trim()
            rule = {
                "History": self.random.choice((0, 2, 100, 100)),
                "Format": self.random.choice(("", "json")),
            }
            self.ok("PUT", f"rules/{prefix}", rule)
            model.rules[prefix] = rule
        model.trim()

    def do_purge(self):
        target = self.random.choice((*KEYS, *PREFIXES))
        self.ok("DELETE", f"history/{target}{'?recurse' * (target in PREFIXES)}")
        for key in KEYS:
            if key.startswith(target):
                self.model.forget(key)

    def do_rollback(self):
        model, target = self.model, self.random.choice((*KEYS, *PREFIXES * 3))
        step, index, old, held = self.random.choice(model.points[-12:])
        is_prefix, skips = target in PREFIXES, self.random.random() < 0.3
        body = (
            {"Prefix": target, "To": index, "SkipMissing": skips}
            if is_prefix
            else {"Key": target, "To": index}
        )
        keys = [key for key in KEYS if key.startswith(target) and model.rule_of(key)]
        preview, reply = self.call("POST", "rollback/preview", body), self.call("POST", "rollback", body)
        assert preview.status == reply.status
        self.outcomes[f"rollback {reply.status}"] += 1
        is_recorded = all(model.past[key][0][0] <= step and key not in model.once_locked for key in keys)
        if reply.status != 200:
            changes = {key: old.get(key) for key in keys if old.get(key) != model.values.get(key)}
            excuses = {400: model.rejects(changes), 404: not keys, 410: not is_recorded}
            assert excuses.get(reply.status), "the history is there, so the rollback must work"
            return
        result, now = json.loads(reply.body), self.values()
        skipped = tuple(one["Key"] for one in result.get("Skipped", ()))
        for key in keys:
            # The key of a session that has ended is not brought back.
            assert now.get(key) == old.get(key) or key.startswith(skipped) or key in held, (
                f"{key} was left out"
            )
            assert not (is_prefix and key in model.holders and key in result["Keys"]), f"{key} is locked"
        # A key that was only a lock at that point counts as absent.
        changes = {key: None if key in held and key not in now else old.get(key) for key in result["Keys"]}
        assert not model.rejects(changes)
        assert set(changes) == {one["Key"] for one in json.loads(preview.body)["Changes"]} <= set(keys)
        aborted = model.abort(lambda key: key.startswith(target) if is_prefix else key in changes)
        assert sorted(aborted) == result["AbortedRollouts"]
        model.write(changes)

    def do_start(self):
        model, changes, has_steps = self.model, self.changes(), self.random.random() < 0.6
        rows = [
            {"Key": key, "Delete": True} if value is None else {"Key": key, "Value": value.decode()}
            for key, value in changes.items()
        ]
        schedule = {"Steps": [100], "Wait": "0s"} if has_steps else {"Percent": 50}
        reply = self.call("POST", "rollouts", {"Service": "web", "Changes": rows, **schedule})
        assert self.can_stage(changes) == (reply.status == 200)
        if reply.status == 200:
            instances = list(INSTANCES[: 1 + has_steps])
            assert instances == json.loads(reply.body)["Instances"]
            model.running[json.loads(reply.body)["ID"]] = Staged(changes, instances, has_steps)

    def can_stage(self, changes):
        model = self.model
        is_free = all(changes.keys().isdisjoint(one.changes) for one in model.running.values())
        is_free = is_free and changes.keys().isdisjoint(model.holders)
        return is_free and all(map(model.rule_of, changes)) and not model.rejects(changes)

    def do_fetch(self):
        model, instance, target = (
            self.model,
            self.random.choice(INSTANCES),
            self.random.choice(("app", "app", *PREFIXES)),
        )
        print(model.step, instance, "fetches", target)
        expected = {key: value for key, value in model.seen_by(instance).items() if key.startswith(target)}
        assert expected == self.values(f"value/{target}?recurse&instance={instance}")
        for name, rollout in list(model.running.items()):
            if instance in rollout.instances:
                rollout.fetched |= {(instance, key) for key in rollout.changes if key.startswith(target)}
            if rollout.has_steps and len(rollout.fetched) == len(rollout.instances) * len(rollout.changes):
                wait_until(
                    "the last step",
                    lambda name=name: self.ok("GET", f"rollouts/{name}")["Status"] != "running",
                )
                model.end(name, "aborted" if model.rejects(rollout.changes) else "promoted")
                self.outcomes["steps passed"] += 1

    def do_end(self):
        if self.model.running:
            name, promotes = self.random.choice(list(self.model.running)), self.random.random() < 0.7
            reply = self.call("POST", f"rollouts/{name}/{'promote' if promotes else 'abort'}")
            assert (
                400 if promotes and self.model.rejects(self.model.running[name].changes) else 200
            ) == reply.status
            if reply.status == 200:
                self.model.end(name, "promoted" if promotes else "aborted")

    def do_sync(self):
        model, prefix = self.model, self.random.choice(PREFIXES)
        keys, deletes, stages = (
            [key for key in KEYS if key.startswith(prefix)],
            *(self.random.random() < p for p in (0.5, 0.25)),
        )
        files = {
            key: value for key, value in (model.values | self.changes(keys)).items() if key in keys and value
        }
        changes = {key: value for key, value in files.items() if value != model.values.get(key)}
        fails = model.rejects(changes) or not model.holders.keys().isdisjoint(changes)
        if deletes:
            changes |= {
                key: None for key in keys if key in model.values.keys() - files.keys() - model.holders.keys()
            }
        options = ["--delete", "--yes"] * deletes + [
            "--rollout",
            "web",
            "--steps",
            "100",
            "--wait",
            "1ms",
        ] * stages
        with tempfile.TemporaryDirectory() as directory:
            for key, value in files.items():
                path = Path(directory, key.removeprefix(prefix))
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(value)
            result = self.cli.run("kv", "sync", directory, prefix, "--json", *options)
        print(
            model.step, "sync", prefix, files, options, "->", result.exit_code, result.stdout, result.stderr
        )
        synced = keys if deletes else files
        diverges = any(key in synced for one in model.running.values() for key in one.changes)
        if fails or (stages and (diverges or not self.can_stage(changes))):
            assert 1 == result.exit_code
            return
        report, before = json.loads(result.stdout), dict(model.values)
        assert (0, set(changes)) == (result.exit_code, {one["Key"] for one in report["Changes"]})
        if stages and changes:
            model.running[report["Rollout"]] = Staged(changes, list(INSTANCES), True)
            return
        model.write(changes)
        reverted = {key: before.get(key) for key in changes}
        if report["Revert"] and not model.rejects(reverted) and self.random.random() < 0.4:
            self.check()
            (command,) = report["Revert"]
            result = self.cli.run(*shlex.split(command)[1:])
            assert 0 == result.exit_code, (command, result.stderr)
            model.abort(lambda key: key.startswith(prefix))
            model.write(reverted)
            self.outcomes["sync reverted"] += 1

    def do_backup(self):
        reply = self.call("GET", "/v1/snapshot")
        assert 200 == reply.status
        self.backups.append((reply.body, copy.deepcopy(self.model)))

    def do_restore(self):
        if self.backups:
            backup, model = self.random.choice(self.backups[-2:])
            assert 200 == request(self.node.port, "PUT", "/v1/snapshot", backup).status
            print(self.model.step, "restores the backup of step", model.step)
            step, self.model = self.model.step, copy.deepcopy(model)
            self.model.step = step
            for rollout in self.model.running.values():
                rollout.fetched.clear()

    def do_snapshot(self):
        """A node that loads a snapshot has the same state, and the same estimate of its size."""
        state, taken, loaded = self.state, [], State()
        self.node.in_one_turn(lambda: taken.extend((state.dump(), size_of(state))))
        loaded.load(taken[0])
        assert taken == [loaded.dump(), size_of(loaded)]

    def check(self):
        model, rows = self.model, self.rows("/v1/kv/app?recurse")
        assert model.values == {row["Key"]: b64decode(row["Value"]) for row in rows}
        assert model.holders == {row["Key"]: row["Session"] for row in rows if row.get("Session")}
        statuses = model.ended | dict.fromkeys(model.running, "running")
        assert statuses == {row["ID"]: row["Status"] for row in self.rows("rollouts")}
        for instance in INSTANCES if model.running else ():
            assert model.seen_by(instance) == self.values(f"value/app?recurse&peek&instance={instance}")
        for name, rollout in model.running.items():
            for target in self.ok("GET", f"rollouts/{name}")["Targets"]:
                has_all = all((target["Instance"], key) in rollout.fetched for key in rollout.changes)
                assert has_all == (target["Version"] is not None)
        for key in KEYS:
            listed = [
                b64decode(row["Value"]) for row in reversed(self.rows(f"history/{key}")) if not row["Deleted"]
            ]
            expected = [value for _, value in model.past[key] if value is not None and model.rule_of(key)]
            if key in model.once_locked:
                assert set(listed) <= set(expected), f"the history of {key} has a value that should be gone"
            else:
                assert expected == listed, f"the history of {key}"

    def run(self, steps):
        weights = {
            self.do_put: 8, self.do_delete_tree: 1, self.do_transaction: 4, self.do_lock: 3, self.do_rule: 2,
            self.do_purge: 1, self.do_rollback: 6, self.do_start: 4, self.do_fetch: 8, self.do_end: 1,
            self.do_sync: 3, self.do_backup: 1, self.do_restore: 1, self.do_snapshot: 1,
        }  # fmt: skip
        for action in (
            self.do_put,
            self.do_rule,
            self.do_rule,
            *self.random.choices(list(weights), weights.values(), k=steps),
        ):
            self.model.step += 1
            action()
            self.check()
            model, clock = self.model, self.call("PUT", "/v1/kv/clock", b"%d" % self.model.step)
            model.points.append(
                (model.step, int(clock.headers["x-consul-index"]), dict(model.values), set(model.holders))
            )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_the_node_agrees_with_the_model(seed, monkeypatch):
    registries = []
    monkeypatch.setattr(
        server,
        "Registry",
        lambda *given, **named: registries.append(Registry(*given, **named)) or registries[0],
    )
    with DevNode() as node:
        scenario = Scenario(node, registries[0].state, seed)
        scenario.run(STEPS)
    print(scenario.outcomes)
    assert scenario.outcomes["rollback 200"]
