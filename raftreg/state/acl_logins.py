"""The tables of auth methods and binding rules. What a command does to tokens too is in `raftreg.state.acl`."""

from collections.abc import Iterable

from msgspec.structs import replace

from raftreg.commands.acl_logins import BindingRulePut
from raftreg.errors import Refused
from raftreg.model.acl_logins import AuthMethod, BindingRule
from raftreg.state.sizes import SizedDict


class LoginTable:
    """Auth methods by name, and binding rules by id. `changed` is the number of the last change, 0 without any."""

    def __init__(
        self, changed: int = 0, methods: Iterable[AuthMethod] = (), rules: Iterable[BindingRule] = ()
    ) -> None:
        self.changed = changed
        self.methods = SizedDict((method.name, method) for method in methods)
        self.rules = SizedDict((rule.id, rule) for rule in rules)

    def fork(self) -> "LoginTable":
        """Return a copy that changes apart from this one. The records are shared."""
        return LoginTable(self.changed, self.methods.values(), self.rules.values())

    def put_method(self, index: int, method: AuthMethod) -> str:
        """Store an auth method under the number of the command."""
        old = self.methods.get(method.name)
        created = index if old is None else old.create_index
        self.methods[method.name] = replace(method, create_index=created, modify_index=index)
        self.changed = index
        return method.name

    def put_rule(self, index: int, command: BindingRulePut) -> str:
        """Store a binding rule, or raise Refused."""
        rule, old = command.rule, self.rules.get(command.rule.id)
        if old is None and not command.is_new:
            raise Refused(500, f"cannot find binding rule {rule.id}")
        if rule.method not in self.methods:
            raise Refused(500, f'cannot find auth method with name "{rule.method}"')
        created = index if old is None else old.create_index
        self.rules[rule.id] = replace(rule, create_index=created, modify_index=index)
        self.changed = index
        return rule.id

    def delete_method(self, index: int, name: str) -> None:
        """Delete an auth method with its binding rules."""
        del self.methods[name]
        for rule in [one for one in self.rules.values() if one.method == name]:
            del self.rules[rule.id]
        self.changed = index

    def delete_rule(self, index: int, rule_id: str) -> None:
        """Delete a binding rule."""
        del self.rules[rule_id]
        self.changed = index
