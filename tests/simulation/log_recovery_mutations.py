"""Mutations of recovery from a damaged log (dwd.raft.log_loss_recovery), in the format of mutations.py."""

from typing import Final

from tests.simulation.mutation import RAFT, Edit, Mutation, single_edit

RECOVERING: Final = (
    single_edit(
        "a node that has lost entries votes",
        "CTRL (FAST '18): truncate at the first bad checksum and carry on",
        RAFT,
        "granted = may_grant and not self.recovering",
        "granted = may_grant",
    ),
    Mutation(
        "a node that has lost entries stands",
        "CTRL (FAST '18)",
        (
            Edit(RAFT, "if self.recovering or self._log.last_index", "if self._log.last_index"),
            Edit(RAFT, '        invariant(not self.recovering, "R20", (self._id, self.recovering))\n', ""),
        ),
    ),
    single_edit(
        "a crash makes a node forget that it has lost entries",
        "CTRL (FAST '18)",
        RAFT,
        "self.recovering = hard_state.recovering\n",
        "self.recovering = hard_state.recovering if hard_state.commit == 0 else Term(0)\n",
    ),
    single_edit(
        "a leader counts what a node acknowledged before it lost it",
        "the node stays in a term in which its old word counts",
        RAFT,
        "term = Term(bound + 1)",
        "term = left.term",
    ),
    single_edit(
        "a node that has lost its log forgets which terms it was in",
        "ElectionSafety: two votes in a term",
        RAFT,
        "return kept if term <= kept else Term(term + TERMS_RESERVED)",
        "return kept or term",
    ),
)
