"""Eureka's rules for the status of an instance, and how its checks store the result.

An override other than UP is maintenance. The status check holds the rest, so that Consul's API and DNS agree with it.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftreg.eureka.registration import OVERRIDE_NOTE, STATUS_CHECK, STATUSES
from raftreg.model import Check, Service
from raftreg.model.instances import SERVICE_MAINTENANCE, ZERO_WEIGHT

_OVERRIDES: Final = {OVERRIDE_NOTE + status: status for status in STATUSES}
# A client cannot change one of these to the other. Any other status that it registers takes effect.
_SERVER_STATUSES: Final = ("UP", "OUT_OF_SERVICE")
_OUTPUT_PREFIX = "The status is "
_OVERRIDDEN = ", but it was overridden"


def is_override(check: Check) -> bool:
    """Return whether the check is maintenance of the instance. The weight 0 ends only with another weight."""
    return check.id.startswith(SERVICE_MAINTENANCE) and not check.id.startswith(ZERO_WEIGHT)


class EurekaStatus(NamedTuple):
    """The status of an instance, apart from its lease and other checks.

    Attributes:
        base: The status without maintenance.
        override: What an operator has set, if anything.
        is_overridden: Whether the override was set after the last registration, and so hides even a DOWN.
    """

    base: str
    override: str | None = None
    is_overridden: bool = False

    @classmethod
    def of(cls, registered: str, checks: Iterable[Check]) -> "EurekaStatus":
        """Read the checks of an instance whose client has last registered that status."""
        status = cls(registered)
        maintenance = None
        for check in checks:
            if is_override(check) and check.status == "critical":
                maintenance = _OVERRIDES.get(check.notes, "OUT_OF_SERVICE")
            elif check.id.startswith(STATUS_CHECK):
                base = check.output.removeprefix(_OUTPUT_PREFIX).removesuffix(_OVERRIDDEN)
                override = "UP" if check.notes == OVERRIDE_NOTE + "UP" else None
                if base in STATUSES:
                    status = cls(base, override, check.output.endswith(_OVERRIDDEN))
                else:
                    # An earlier release wrote the check. There, an override hid every status but DOWN.
                    status = cls(registered, override, registered != "DOWN")
        return status._replace(override=maintenance or status.override)

    @property
    def effective(self) -> str:
        if self.override and (self.is_overridden or self.base in _SERVER_STATUSES):
            return self.override
        return self.base

    def after_registration(self, registered: str, override: str | None, *, is_alive: bool) -> "EurekaStatus":
        """`override` applies only if there is none yet. `is_alive` is whether the previous lease has not expired."""
        override = self.override or override
        base = registered
        if registered in _SERVER_STATUSES:
            if override == "UP":
                base = "UP"
            elif not override and is_alive and self.base in _SERVER_STATUSES:
                base = self.base
        return EurekaStatus(base, override)

    def after_override(self, status: str) -> "EurekaStatus":
        if status == self.effective:
            return self
        return EurekaStatus("UP", "UP") if status == "UP" else EurekaStatus(self.base, status, True)

    def check_for(self, service: Service) -> Check:
        """Return the status check. It is separate from the lease, so that a heartbeat cannot end a DOWN."""
        is_hidden = self.is_overridden and self.base not in _SERVER_STATUSES
        return Check(
            service.node,
            STATUS_CHECK + service.id,
            "Eureka status",
            "passing" if self.base == "UP" else "critical",
            notes=OVERRIDE_NOTE + "UP" if self.override == "UP" else "",
            output=_OUTPUT_PREFIX + self.base + _OVERRIDDEN * is_hidden,
            service_id=service.id,
        )
