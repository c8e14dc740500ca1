"""Which mounts may use a full node's log reserve, and what the node reports."""

from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import pytest

from dwd.model.errors import NoSpace
from dwd.storage.files.mounts import Mount, Mounts
from dwd.storage.maintenance.log_space import LogSpace
from dwd.wire.messages import Store


def _full_node(*, others_have_space, can_move=False, is_root=True):
    metadata, mounts = Mock(recalled=lambda *_: None), Mock(_mounts={b"s": Mount(b"s", "/mnt", can_move=can_move)})
    metadata.state.partitions.is_root = is_root
    reserve, quorum = Mock(is_short=True, size=0), Mock(is_expected=lambda: others_have_space)
    return LogSpace(reserve, Mock(is_stalled=False), metadata, Mock(), quorum, partial(Mounts.can_move, mounts))


@pytest.mark.parametrize("is_root", [False, True])
@pytest.mark.parametrize(("can_move", "others_have_space"), [(True, True), (True, False), (False, True)])
def test_only_a_mount_that_can_move_to_another_node_uses_up_the_reserve(can_move, others_have_space, is_root):
    space = _full_node(others_have_space=others_have_space, can_move=can_move, is_root=is_root)
    with nullcontext() if can_move and others_have_space else pytest.raises(NoSpace):
        space.check(b"s", Store(1, 0, (), durable=True))


@pytest.mark.parametrize("others_have_space", [False, True])
def test_the_finding_reports_which_mounts_fail(others_have_space):
    (symptom,) = _full_node(others_have_space=others_have_space).symptoms()
    assert ("mounts on other hosts continue" in symptom.text) is others_have_space
