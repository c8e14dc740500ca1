"""The numbers of a daemon's own requests."""

from dwd.metadata.request_numbers import RequestSequence


def test_answered_is_up_to_the_first_that_is_not() -> None:
    """An outcome that comes early does not let the state forget one that has not come."""
    numbering = RequestSequence()
    first, second, third = (numbering.take() for _ in range(3))
    assert (first, second, third) == (1, 2, 3)
    numbering.finish(second)
    assert numbering.answered == 0
    numbering.finish(first)
    assert numbering.answered == 2
    numbering.finish(third)
    assert (numbering.answered, numbering.take()) == (3, 4)
