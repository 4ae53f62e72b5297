"""Imports policies, roles and tokens, so that no token gains a permission."""

import re
from dataclasses import dataclass, field
from typing import Final

from raftreg.api.endpoints.acl.policies import RULES_MAX
from raftreg.api.endpoints.acl.tokens import TTL_S_MIN
from raftreg.api.schema.acl import POLICY, ROLE, TOKEN, UUID, identities_of, parse_time
from raftreg.api.schema.decode import decode_parsed
from raftreg.cli.consul.records import Record, compact, omit, pick
from raftreg.cli.consul.report import ImportReport, rejection
from raftreg.cli.consul.rule_differences import RuleDifferences
from raftreg.cli.consul.sides import Side
from raftreg.clock import SystemClock
from raftreg.errors import Refused
from raftreg.model.acl import ANONYMOUS, MANAGEMENT, READ_ONLY, READ_ONLY_POLICY, identity_rules
from raftreg.model.acl_rules import parse_rules, unknown_words

_BUILT_IN: Final = (MANAGEMENT, READ_ONLY)
_LINK_KINDS: Final = {"Policies": "policy", "Roles": "role"}
_IDENTITIES: Final = ("ServiceIdentities", "NodeIdentities", "TemplatedPolicies")
# A rule for a non-empty node name, in HCL or JSON.
_HOST_RULE: Final = re.compile(
    r'\b(session|agent|node)(_prefix)?(\s+|"?\s*[:=]?\s*\[?\s*\{\s*)"[\w.-]+"\s*[:={]'
)


@dataclass(frozen=True, slots=True)
class Acls:
    """Policies and roles by name, and tokens by accessor."""

    policies: dict[str, Record] = field(default_factory=dict)
    roles: dict[str, Record] = field(default_factory=dict)
    tokens: dict[str, Record] = field(default_factory=dict)

    @property
    def knows_mesh(self) -> bool:
        """Consul's management policy names every resource that its version knows."""
        return any(
            policy["ID"] == MANAGEMENT and "mesh" in policy["Rules"] for policy in self.policies.values()
        )

    @property
    def has_anonymous_rules(self) -> bool:
        return bool(pick(self.tokens.get(ANONYMOUS, {}), *_LINK_KINDS, *_IDENTITIES))


def read_acls(side: Side) -> Acls:
    acls = Acls()
    if side.acl_mode == "off":
        return acls
    # The lists lack the rules, and in Consul 1.8 the secrets. A listed record may be gone or expired by now.
    for listed in side.read("acl/policies"):
        if policy := side.read(f"acl/policy/{listed['ID']}", absent=(403, 404)):
            acls.policies[policy["Name"]] = policy
    acls.roles.update({role["Name"]: role for role in side.read("acl/roles")})
    for number, listed in enumerate(side.read("acl/tokens")):
        if not listed["AccessorID"]:
            # A legacy token cannot be read until Consul has given it an accessor.
            acls.tokens[f"legacy-{number}"] = listed | {"AccessorID": "-", "SecretID": "-", "Legacy": True}
        elif token := side.read(f"acl/token/{listed['AccessorID']}", absent=(403, 404)):
            acls.tokens[token["AccessorID"]] = pick(listed, "Legacy") | token
    return acls


def _links(holder: Record) -> Record:
    """Policies and roles get new IDs, so links use names. Built-in policies keep their IDs, and can be renamed."""
    links = {}
    for kind in _LINK_KINDS:
        portable = [
            pick(link, "ID" if link["ID"] in _BUILT_IN else "Name") for link in holder.get(kind) or ()
        ]
        if portable:
            links[kind] = sorted(portable, key=str)
    return links


def _permissions(holder: Record) -> Record:
    """Return what a role or token grants, in a form that is the same on both sides."""
    identities = identities_of(decode_parsed(pick(holder, *_IDENTITIES), ROLE), "role")
    scopes = {(identity.kind, identity.name, frozenset(identity.datacenters)) for identity in identities}
    permissions: Record = compact(_links(holder) | {"Identities": scopes})
    return permissions


def _expiry_ns(token: Record) -> int:
    return parse_time(token["ExpirationTime"]) if token.get("ExpirationTime") else 0


def _comparable_token(token: Record) -> Record:
    return _permissions(token) | pick(token, "SecretID", "Local") | {"ExpirationTime": _expiry_ns(token)}


def _description(token: Record) -> str:
    """Newer versions of Consul also give a token a name, for which raftreg has no field."""
    return ": ".join(pick(token, "Name", "Description").values())


def _token_subject(token: Record) -> str:
    return f"token {token['AccessorID']} ({_description(token)})"


def _validate_policy(policy: Record) -> None:
    rules = policy.get("Rules", "")
    if len(rules.encode()) > RULES_MAX:
        raise Refused(413, f"the rules exceed {RULES_MAX >> 10} KiB; split the policy in Consul")
    parse_rules(rules)


def _token_obstacle(token: Record) -> str:
    if token.get("AuthMethod"):
        return "it came from a login, so its holder must log in again"
    if token.get("Rules") or token.get("Legacy"):
        return "it is a legacy token; give it policies in Consul first"
    if token["AccessorID"] != ANONYMOUS and not UUID.fullmatch(token["SecretID"]):
        return "its secret is not a UUID; give its holder a new token"
    return ""


class AclImport:
    def __init__(
        self, report: ImportReport, in_consul: Acls, in_raftreg: Acls, differences: RuleDifferences
    ) -> None:
        self._differences = differences
        self._report = report
        self._consul = in_consul
        self._raftreg = in_raftreg
        self._by_secret = {token["SecretID"]: token for token in in_raftreg.tokens.values()}
        # The subjects of the policies and roles that are the same on both sides.
        self._equal: set[str] = set()

    def run(self) -> set[str]:
        """Return the secrets of the tokens that raftreg lacks, or has with other permissions."""
        for name, policy in self._consul.policies.items():
            if policy["ID"] not in _BUILT_IN and self._import_policy(policy):
                self._equal.add(f"policy {name}")
        for name, role in self._consul.roles.items():
            if self._import_role(role):
                self._equal.add(f"role {name}")
        unequal = set()
        for token in self._consul.tokens.values():
            if not self._import_token(token):
                unequal.add(token["SecretID"])
        secrets = {token["SecretID"] for token in self._consul.tokens.values()}
        expected = {*self._consul.tokens, ANONYMOUS, self._report.raftreg.accessor}
        for accessor, token in self._raftreg.tokens.items():
            if accessor not in expected and token["SecretID"] not in secrets:
                self._report.add("extra", _token_subject(token), "Consul does not have it")
        return unequal

    def _missing_dependencies(self, holder: Record) -> str:
        """Without one of its policies, a token could lose a deny rule. With another version, it could gain anything."""
        subjects = [
            f"{word} {link['Name']}"
            for kind, word in _LINK_KINDS.items()
            for link in holder.get(kind) or ()
            if link["ID"] not in _BUILT_IN
        ]
        missing = [subject for subject in subjects if subject not in self._equal]
        return f"it depends on the skipped or differing {', '.join(missing)}" if missing else ""

    def _built_in_gain(self, holder: Record) -> str:
        """Identities and the read-only policy have rules too, although they are not imported as policies."""
        identities = identities_of(decode_parsed(pick(holder, *_IDENTITIES), ROLE), "role")
        texts = [identity_rules(identity) for identity in identities]
        if any(link["ID"] == READ_ONLY for link in holder.get("Policies") or ()):
            texts.append(READ_ONLY_POLICY.rules)
        return self._differences.gain("\n".join(texts))

    def _import_policy(self, policy: Record) -> bool:
        report = self._report
        subject = f"policy {policy['Name']}"
        body = omit(policy, "ID")
        rules = body.get("Rules", "")
        if obstacle := rejection(body, POLICY, _validate_policy) or self._differences.gain(rules):
            report.add("skip", subject, obstacle)
            return False
        if _HOST_RULE.search(rules):
            report.add(
                "check", subject, "it names hosts, but sessions and instances belong to raftreg's members"
            )
        if words := unknown_words(rules):
            report.add("check", subject, f"its rules for {', '.join(words)} have no effect in raftreg")
        if present := self._raftreg.policies.get(policy["Name"]):
            return report.compare(
                subject, pick(policy, "Rules", "Datacenters"), pick(present, "Rules", "Datacenters")
            )
        return report.create(subject, "acl/policy", body)

    def _import_role(self, role: Record) -> bool:
        subject = f"role {role['Name']}"
        body = omit(role, "ID") | _links(role)
        obstacle = (
            self._missing_dependencies(role)
            or rejection(body, ROLE, lambda role: identities_of(role, "role"))
            or self._built_in_gain(role)
        )
        if obstacle:
            self._report.add("skip", subject, obstacle)
            return False
        if present := self._raftreg.roles.get(role["Name"]):
            return self._report.compare(subject, _permissions(role), _permissions(present))
        return self._report.create(subject, "acl/role", body)

    def _import_token(self, token: Record) -> bool:
        report = self._report
        subject = _token_subject(token)
        body = omit(token, "Name") | _links(token) | {"Description": _description(token)}
        obstacle = (
            _token_obstacle(token)
            or self._missing_dependencies(token)
            or rejection(body, TOKEN, lambda token: identities_of(token, "token"))
            or self._built_in_gain(token)
        )
        if obstacle:
            report.add("skip", subject, obstacle)
            return False
        # Both sides may have one management secret, under two accessors.
        present = self._by_secret.get(token["SecretID"]) or self._raftreg.tokens.get(token["AccessorID"])
        if present is None:
            if 0 < _expiry_ns(token) / 1e9 < SystemClock().wall() + TTL_S_MIN:
                report.add("skip", subject, f"it expires within {TTL_S_MIN} s")
                return False
            return report.create(subject, "acl/token", body)
        # The anonymous token always exists, and DNS depends on its permissions.
        if token["AccessorID"] == ANONYMOUS and _permissions(token) and not _permissions(present):
            return report.create(subject, f"acl/token/{ANONYMOUS}", body, cas=present["ModifyIndex"])
        return report.compare(subject, _comparable_token(token), _comparable_token(present))
