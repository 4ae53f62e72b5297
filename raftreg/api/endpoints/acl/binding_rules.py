"""/v1/acl/binding-rule: create, read, update and delete binding rules."""

from typing import Final

from raftreg.api.context import ApiContext
from raftreg.api.endpoints.acl.validation import (
    MALFORMED,
    NOT_FOUND,
    UUID_LENGTH,
    begin_change,
    check_size,
    found,
    listed,
    listing_options,
)
from raftreg.api.filter import FILTER_REFUSED, FilterError
from raftreg.api.hints import quoted
from raftreg.api.logins.auth_method import parse_config
from raftreg.api.logins.binding_rules import LoginIdentity, blank, bound_name, is_valid_name
from raftreg.api.registry_calls import write
from raftreg.api.request_options import parse_cas, parse_options
from raftreg.api.responses import json_response, result_response, rows_response
from raftreg.api.schema.acl import BINDING_RULE, UUID, check_template, decoded, rule_json
from raftreg.api.schema.catalog import Body
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.model.acl import BIND_TYPES, BindingRule
from raftreg.state.features.acl import BindingRuleDelete, BindingRulePut

_MISSING_ID: Final = "Bad request: Missing binding rule ID"
_LOOKUP_ERROR: Final = f"failed acl binding rule lookup: {MALFORMED}"


async def get_list(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/binding-rules: return all binding rules; with `authmethod`, those of that auth method."""
    options = listing_options(context, request)
    method = request.query.get("authmethod")
    result = await listed(context, options, "rules", BindingRule)
    rows = (rule_json(rule) for rule in result.value if not method or rule.method == method)
    return rows_response(options, result, lambda: rows, variant=method, effective=False)


async def get_one(context: ApiContext, request: Request) -> Response:
    """GET /v1/acl/binding-rule/ID: return a binding rule. 404 for an unknown one."""
    rule_id = _checked_id(request)
    options = parse_options(context, request)
    result = await found(context, options, "rules", rule_id, BindingRule)
    rule = result.value
    if rule is None:
        return Response(404)
    return result_response(options, result, lambda: rule_json(rule), effective=False)


def _checked_id(request: Request) -> str:
    if not request.rest:
        raise Refused(400, _MISSING_ID)
    if len(request.rest) != UUID_LENGTH:
        raise Refused(500, _LOOKUP_ERROR)
    return request.rest.lower()


async def put(context: ApiContext, request: Request) -> Response:
    """PUT /v1/acl/binding-rule: create a binding rule. PUT /v1/acl/binding-rule/ID: replace it."""
    check_size(request, "a binding rule")
    body = decoded(request, BINDING_RULE, "BindingRule")
    rule_id = request.rest.lower()
    given = str(body.get("ID", "")).lower()
    if given not in ("", rule_id):
        raise Refused(400, "Bad request: BindingRule ID in URL and payload do not match")
    await begin_change(context)
    logins = context.registry.state.acl.logins
    method_name = str(body.get("AuthMethod", ""))
    if rule_id:
        old = logins.rules.get(rule_id)
        if UUID.fullmatch(rule_id) is None:
            raise Refused(500, "Binding Rule ID invalid UUID")
        if old is None:
            raise Refused(500, f"cannot find binding rule {rule_id}")
        method_name = method_name or old.method
        if method_name != old.method:
            raise Refused(500, "the AuthMethod field of an Binding Rule is immutable")
    if not method_name:
        raise Refused(500, "Invalid Binding Rule: no AuthMethod is set")
    if method_name not in logins.methods:
        raise Refused(500, f'cannot find auth method with name "{method_name}"')
    login = blank(parse_config(logins.methods[method_name].config), "fake")
    rule, selector_error = _checked_rule(rule_id or context.clock.uuid(), method_name, body, login)
    written = await write(context, request, BindingRulePut(rule, is_new=not rule_id, cas=parse_cas(request)))
    now = context.registry.state.acl.logins.rules.get(str(written.value))
    if now is None:
        raise Refused(403, NOT_FOUND)  # deleted concurrently
    response = json_response(rule_json(now), pretty="pretty" in request.query)
    if selector_error is not None:
        text = f"the selector matches no login, because it uses a name that no claim is mapped to: {selector_error}"
        context.hints.give(request, response, "selector", text)
    return response


def _checked_rule(
    rule_id: str, method: str, body: Body, login: LoginIdentity
) -> tuple[BindingRule, str | None]:
    """Parse a binding rule. Return it with the reason that its selector can never match, or None.

    Raises Refused (500) if the rule is invalid.
    """
    selector = str(body.get("Selector", ""))
    kind = str(body.get("BindType", ""))
    try:
        selector_error = login.check_selector(selector)
    except FilterError as error:
        text = str(error).removeprefix(FILTER_REFUSED)
        raise Refused(500, f"invalid Binding Rule: Selector is invalid: {text}") from None
    name = str(body.get("BindName", ""))
    if not kind:
        raise Refused(500, "Invalid Binding Rule: no BindType is set")
    if not name:
        raise Refused(500, "Invalid Binding Rule: no BindName is set")
    if kind not in BIND_TYPES:
        raise Refused(500, f"Invalid Binding Rule: unknown BindType {quoted(kind)}")
    rule = BindingRule(
        id=rule_id,
        method=method,
        type=kind,
        name=name,
        variable=str(body.get("BindVars", {}).get("Name", "")),
        selector=selector,
        description=str(body.get("Description", "")),
    )
    try:
        bound = bound_name(rule, login)
    except ValueError as error:
        raise Refused(500, f"Invalid Binding Rule: invalid BindName: {error}") from None
    if rule.type == "templated-policy":
        check_template(rule.name, bound)
    elif not is_valid_name(rule, bound):
        raise Refused(500, "Invalid Binding Rule: invalid BindName")
    return rule, selector_error


async def delete(context: ApiContext, request: Request) -> Response:
    """DELETE /v1/acl/binding-rule/ID: delete a binding rule. Tokens already issued keep their permissions."""
    rule_id = _checked_id(request)
    await begin_change(context)
    written = await write(context, request, BindingRuleDelete(rule_id, cas=parse_cas(request)))
    return json_response(written.value)
