"""/v1/acl/policy: create, read, update and delete policies, and read templated policies."""

import hashlib
import re
from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.validation import (
    MALFORMED,
    NOT_FOUND,
    UUID_LENGTH,
    absent_response,
    begin_change,
    found,
    listed,
    listing_options,
)
from raftreg.api.hints import quoted
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas, parse_options
from raftreg.api.responses import json_response, result_response, rows_response
from raftreg.api.schema.acl import POLICY, VARIABLES, check_template, decoded, policy_json
from raftreg.api.schema.encode import Json
from raftreg.errors import Refused
from raftreg.http.message import Request, Response, decode_percent
from raftreg.model.acl import (
    MANAGEMENT,
    MANAGEMENT_NAME,
    READ_ONLY,
    READ_ONLY_NAME,
    READ_ONLY_POLICY,
    TEMPLATES,
    AclIdentity,
    AclPolicy,
    identity_rules,
    needs_name,
)
from raftreg.model.acl_rules import RulesError, parse_rules, unknown_words
from raftreg.state.features.acl import PolicyDelete, PolicyPut

RULES_MAX: Final = 16 * 1024  # bytes; parsed in one event loop iteration
_NAME: Final = re.compile("[A-Za-z0-9_-]{1,128}")
_BUILT_IN: Final = {MANAGEMENT: MANAGEMENT_NAME, READ_ONLY: READ_ONLY_NAME}
_LOOKUP_ERROR: Final = f"failed acl policy lookup: {MALFORMED}"


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/policies: return all policies without their rules."""
    options = listing_options(context, request)
    result = await listed(context, options, "policies", AclPolicy)
    return rows_response(
        options, result, lambda: (policy_json(one, listed=True) for one in result.value), effective=False
    )


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/policy/ID: return a policy."""
    if not request.rest:
        raise Refused(400, "Bad request: Missing policy ID")
    if len(request.rest) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)
    return await _get_policy(context, request, request.rest.lower())


async def get_named(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/policy/name/NAME: return a policy. 404 for an unknown name."""
    # Go's client escapes the name twice, which matters for the slash in builtin/global-read-only.
    return await _get_policy(context, request, decode_percent(request.rest), by_name=True)


async def _get_policy(context: ApiContext, request: Request, key: str, *, by_name: bool = False) -> Response:
    options = parse_options(context, request)
    result = await found(context, options, "policies", key, AclPolicy, by_name=by_name)
    policy = result.value
    if policy is None:
        return absent_response(options, result, 404 if by_name else 403)
    return result_response(options, result, lambda: policy_json(policy), effective=False)


def _expected_index(context: ApiContext, request: Request, policy_id: str) -> int | None:
    """Return `?cas`. The read-only policy gets a new index when `begin_change` stores it, which is no conflict."""
    cas = parse_cas(request)
    if policy_id == READ_ONLY and cas == READ_ONLY_POLICY.modify_index:
        return context.registry.state.acl.policies[READ_ONLY].create_index
    return cas


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/policy[/ID]: create or replace a policy. Unknown keywords in the rules produce a hint."""
    body = decoded(request, POLICY, "Policy")
    policy_id = request.rest.lower()
    given = str(body.get("ID", "")).lower()
    if not policy_id and given:
        raise Refused(400, "Bad request: Cannot specify the ID when creating a new policy")
    if policy_id and given not in ("", policy_id):
        raise Refused(400, "Bad request: Policy ID in URL and payload do not match")
    await begin_change(context)
    if policy_id and policy_id not in context.registry.state.acl.policies:
        raise Refused(500, f"cannot find policy {policy_id}")
    policy = AclPolicy(
        id=policy_id or context.clock.uuid(),
        name=str(body.get("Name", "")),
        description=str(body.get("Description", "")),
        rules=str(body.get("Rules", "")),
        datacenters=tuple(body.get("Datacenters", ())),
    )
    _check(context, policy)
    cas = _expected_index(context, request, policy_id)
    written = await write(context, request, PolicyPut(policy, is_new=not policy_id, cas=cas))
    now = context.registry.state.acl.policies.get(str(written.value))
    if now is None:
        raise Refused(403, NOT_FOUND)  # deleted concurrently
    response = json_response(policy_json(now), pretty="pretty" in request.query)
    unknown = unknown_words(policy.rules)
    if unknown:
        text = f"the rules contain unknown keywords: {', '.join(map(quoted, unknown[:5]))}"
        context.hints.give(request, response, "rules", text)
    return response


def _check(context: ApiContext, policy: AclPolicy) -> None:
    """Raise Refused for an invalid name, invalid or oversized rules, or a change to a built-in policy."""
    if not policy.name:
        raise Refused(500, "Invalid Policy: no Name is set")
    built_in = _BUILT_IN.get(policy.id)
    if policy.name != built_in and _NAME.fullmatch(policy.name) is None:
        text = "Only alphanumeric characters, '-' and '_' are allowed"
        raise Refused(500, f"Invalid Policy: invalid Name. {text}")
    if built_in:
        if policy.rules != context.registry.state.acl.policies[policy.id].rules:
            text = f"Changing the Rules for the builtin {built_in} policy is not permitted"
            raise Refused(500, text)
        if policy.datacenters:
            text = f"Changing the Datacenters of the builtin {built_in} policy is not permitted"
            raise Refused(500, text)
    size = len(policy.rules.encode("utf-8", "surrogateescape"))
    if size > RULES_MAX:
        text = f"the rules have {size} bytes, the limit is {RULES_MAX}: split them into several policies"
        raise Refused(413, text)
    try:
        parse_rules(policy.rules)
    except RulesError as error:
        raise Refused(500, str(error)) from None


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/acl/policy/ID: delete a policy."""
    await begin_change(context)
    if len(request.rest) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)
    if request.rest == READ_ONLY:
        raise Refused(500, f"Delete operation not permitted on the builtin {READ_ONLY_NAME} policy")
    written = await write(context, request, PolicyDelete(request.rest.lower(), cas=parse_cas(request)))
    return json_response(written.value)


async def get_templates(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/templated-policies: return the templates by name."""
    context.registry.require("acl", "read")
    return json_response({name: _template_json(name) for name in TEMPLATES}, pretty="pretty" in request.query)


async def get_template(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/templated-policy/name/NAME: return one template."""
    context.registry.require("acl", "read")
    if request.rest not in TEMPLATES:
        raise Refused(404, f"Invalid templated policy Name: {request.rest}")
    return json_response(_template_json(request.rest), pretty="pretty" in request.query)


def _template_json(name: str) -> Json:
    schema = '{"type":"object","properties":{"name":{"type":"string"}},"required":["name"]}'
    return {"TemplateName": name, "Schema": schema if needs_name(name) else "", "Template": TEMPLATES[name]}


async def post_preview(context: ApiContext, request: Request) -> Response:
    """POST /v1/acl/templated-policy/preview/NAME: render a templated policy with the given variables."""
    context.registry.require("acl", "read")
    name = str(decoded(request, VARIABLES, "Variables").get("Name", "")) if request.body else ""
    check_template(request.rest, name)
    rules = identity_rules(AclIdentity(request.rest, name))
    ending = hashlib.blake2b(rules.encode(), digest_size=16).hexdigest()
    policy = AclPolicy("", f"synthetic-policy-{ending}", "made of a template", rules)
    return json_response(policy_json(policy), pretty="pretty" in request.query)
