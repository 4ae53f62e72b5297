"""/v1/raftreg/kv: rules, histories, rollbacks and staged rollouts of keys."""

from collections.abc import Mapping
from typing import Final

from raftreg.api.context import ApiContext, Handler
from raftreg.api.endpoints.configuration import history, rollback, rollouts, rules
from raftreg.errors import Refused
from raftreg.http.message import Request, Response
from raftreg.versions import KEY_RULES, level_required_text


def _with_level(handler: Handler) -> Handler:
    async def handle(context: ApiContext, request: Request) -> Response:
        registry = context.registry
        if registry.state.level < KEY_RULES:
            await registry.try_catch_up()
        if registry.state.level < KEY_RULES:
            raise Refused(409, level_required_text("this route", KEY_RULES, registry.state.level))
        return await handler(context, request)

    return handle


_HANDLERS: Final[Mapping[str, Mapping[str, Handler]]] = {
    "rules": {"GET": rules.get_rules, "PUT": rules.put_rule, "DELETE": rules.delete_rule},
    "rules/{prefix...}": {"GET": rules.get_rules, "PUT": rules.put_rule, "DELETE": rules.delete_rule},
    "history/{key...}": {"GET": history.get_history, "DELETE": history.delete_history},
    "value/{key...}": {"GET": history.get_value},
    "diff/{key...}": {"GET": history.get_diff},
    "rollback": {"POST": rollback.post_rollback},
    "rollback/preview": {"POST": rollback.post_preview},
    "rollouts": {"GET": rollouts.get_rollouts, "POST": rollouts.post_rollout},
    "rollouts/{id...}": {"GET": rollouts.get_rollout},
    "rollouts/{id...}/promote": {"POST": rollouts.post_promote},
    "rollouts/{id...}/abort": {"POST": rollouts.post_abort},
}
PATHS: Final = {
    f"/v1/raftreg/kv/{path}": {method: _with_level(handler) for method, handler in methods.items()}
    for path, methods in _HANDLERS.items()
}
# Below the feature level of rules, every value is valid.
PATHS["/v1/raftreg/kv/validate"] = {"POST": rules.post_validate}
