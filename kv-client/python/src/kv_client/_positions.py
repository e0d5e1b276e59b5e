"""The resume position of a watch: one timestamp for each part of its key range.

The clients of all languages share its serialized form. Invariant: the parts are disjoint.
"""

from collections.abc import Iterable

from google.protobuf.message import DecodeError

from ._arguments import invalid, typed
from ._generated import messages as pb
from ._keys import KeyRange


class Positions:
    """See the module."""

    def __init__(self, told: Iterable[pb.WatchPosition] = ()) -> None:
        self._places: dict[KeyRange, int] = {}
        for part in told:
            self.reach(KeyRange(part.start, part.end), part.place)

    @staticmethod
    def stored(given: bytes) -> Positions:
        try:
            told = list(pb.WatchStarted.FromString(typed(given, bytes, "after")).positions)
        except DecodeError:
            told = []
        if not told or any(KeyRange(part.start, part.end).is_empty() for part in told):
            raise invalid("after", "is not a valid watch position")
        return Positions(told)

    def reach(self, keys: KeyRange, place: int) -> None:
        """These keys were followed up to this place, whatever was known of them."""
        if keys in self._places:
            self._places[keys] = place
            return
        places = {keys: place}
        for own, before in self._places.items():
            if not own.overlaps(keys):
                places[own] = before
                continue
            if own.start < keys.start:
                places[KeyRange(own.start, keys.start)] = before
            if keys.end and own.holds(keys.end):
                places[KeyRange(keys.end, own.end)] = before
        self._places = places

    def is_behind(self, other: Positions) -> bool:
        """Whether the other position is later for any key."""
        theirs = other._places.items()
        return any(at > place and keys.overlaps(own) for own, place in self._places.items() for keys, at in theirs)

    def parts(self) -> list[pb.WatchPosition]:
        return [pb.WatchPosition(start=keys.start, end=keys.end, place=at) for keys, at in sorted(self._places.items())]

    def __bytes__(self) -> bytes:
        return pb.WatchStarted(positions=self.parts()).SerializeToString()
