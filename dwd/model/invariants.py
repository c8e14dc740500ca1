"""Named invariants, checked in production too (docs/internals/invariants.md lists every name)."""


class InvariantViolated(AssertionError):
    """An internal error. It is never caught: the process exits and recovers from its durable state."""


def invariant(condition: bool, name: str, detail: object = "") -> None:
    """Check an invariant, stopping the process where continuing could spread corruption.

    Raises:
        InvariantViolated: the condition is false.
    """
    if not condition:
        raise InvariantViolated(f"{name}: {detail}")
