"""What a run of a suite came to."""

from typing import Final

import attrs

from tests.conformance.reasons import UNEXPLAINED, explain

_NAMED_MAX: Final = 60


@attrs.frozen
class Result:
    """Counts in the suite's own unit; who failed and who was skipped by name, with the reason that was given."""

    unit: str  # assertions, tests, operations
    run: int
    failed: tuple[tuple[str, str], ...] = ()
    skipped: tuple[tuple[str, str], ...] = ()
    findings: tuple[str, ...] = ()  # what fsck, or the logs of our own processes, had to say afterwards

    @property
    def is_clean(self) -> bool:
        """Whether something ran, nothing failed, and each skip has a reason that is known."""
        is_explained = all(explain(said) != UNEXPLAINED for _, said in self.skipped)
        return self.run > 0 and not self.failed and not self.findings and is_explained

    def lines(self) -> list[str]:
        """For people."""
        shown = [f"{self.run} {self.unit} run, {len(self.failed)} failed, {len(self.skipped)} skipped"]
        for title, rows in (("failed", self.failed), ("skipped", self.skipped)):
            shown += [f"  {title}: {name}: {reason}" for name, reason in rows[:_NAMED_MAX]]
            if len(rows) > _NAMED_MAX:
                shown.append(f"  {title}: {len(rows) - _NAMED_MAX} more")
        return shown + [f"  found afterwards: {finding}" for finding in self.findings]
