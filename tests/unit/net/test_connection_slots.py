"""Who makes room for whom."""

from dwd.net.connection_slots import ConnectionSlot, ConnectionSlots


class Room:
    """Three places, and who had to go."""

    def __init__(self) -> None:
        self.places = ConnectionSlots(3)
        self.gone: list[str] = []

    def enter(self, name: str) -> ConnectionSlot:
        """It must get one."""
        place = self.places.take(lambda: self.gone.append(name))
        assert place is not None
        return place


def test_the_longest_silent_makes_room() -> None:
    """First the strangers, the oldest before the others; then those between two requests, the longest first."""
    room = Room()
    asked = room.enter("asked"), room.enter("asked later")
    for place in asked:
        assert place.hold()
        place.rest()
    for name in "abc":
        room.enter(name)
    assert room.gone == ["a", "b"]
    assert room.enter("d").hold()
    assert room.enter("e").hold()
    assert room.gone == ["a", "b", "c", "asked"]


def test_who_has_just_asked_again_stays_longer() -> None:
    """A rest is counted from the last answer."""
    room = Room()
    first, second, third = (room.enter(name) for name in "123")
    for place in (first, second, third, first):
        assert place.hold()
        place.rest()
    room.enter("new")
    assert room.gone == ["2"]


def test_who_is_served_stays() -> None:
    """If all are, the newcomer goes; when one leaves there is room."""
    room = Room()
    served = [room.enter(name) for name in "abc"]
    assert all(place.hold() for place in served)
    assert room.places.take(lambda: None) is None
    served[1].leave()
    room.enter("d")
    assert room.gone == []


def test_a_place_that_is_lost_stays_lost() -> None:
    """Whoever asks in the moment in which it goes is not served, and takes no second place with it."""
    room = Room()
    late = room.enter("late")
    for name in "abc":
        room.enter(name)
    assert room.gone == ["late"]
    assert not late.hold()
    late.rest()
    late.leave()
    assert len(room.places.strangers) == 3
    assert not room.places.resting
