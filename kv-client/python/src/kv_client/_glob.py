"""Matches keys against a scan's glob pattern, as nodes do (kv-proto/src/glob.rs).

Invariants: every byte string is a valid pattern; matching takes O(key length * pattern length) steps.
"""

from collections.abc import Iterator
from itertools import islice

ALL_BYTES = frozenset(range(256))
STAR, QUESTION_MARK, OPEN, CLOSE, BACKSLASH, CARET, DASH = b"*?[]\\^-"


class Glob:
    """A compiled pattern."""

    def __init__(self, pattern: bytes) -> None:
        self._parts: list[frozenset[int] | None] = []
        """The bytes that each position accepts, or None for `*`."""
        rest = iter(pattern)
        for byte in rest:
            if byte == STAR:
                self._parts.append(None)
            elif byte == QUESTION_MARK:
                self._parts.append(ALL_BYTES)
            elif byte == OPEN:
                self._parts.append(_parse_class(rest))
            else:
                self._parts.append(frozenset([next(rest, byte) if byte == BACKSLASH else byte]))

    def matches(self, key: bytes) -> bool:
        """Whether the whole key matches."""
        parts, part, offset = self._parts, 0, 0
        # The part after the last `*`, and where the `*` ends in the key. On a mismatch, the `*` takes one more byte.
        after_star = star_end = 0
        while offset < len(key):
            accepted = parts[part] if part < len(parts) else frozenset()
            if accepted is None:
                part += 1
                after_star, star_end = part, offset
            elif key[offset] in accepted:
                part, offset = part + 1, offset + 1
            elif after_star:
                star_end += 1
                part, offset = after_star, star_end
            else:
                return False
        return all(accepted is None for accepted in parts[part:])


def _parse_class(rest: Iterator[int]) -> frozenset[int]:
    """Parses a class after its opening bracket. An unclosed class extends to the end of the pattern."""
    listed: list[tuple[int, bool]] = []  # Each byte, and whether it was escaped.
    for byte in rest:
        if byte == CLOSE:
            break
        listed += [(escaped, True) for escaped in islice(rest, 1)] if byte == BACKSLASH else [(byte, False)]
    is_negated = listed[:1] == [(CARET, False)]
    members: set[int] = set()
    index = int(is_negated)
    while index < len(listed):
        last = index + 2 if index + 2 < len(listed) and listed[index + 1] == (DASH, False) else index
        low, high = sorted((listed[index][0], listed[last][0]))
        members.update(range(low, high + 1))
        index = last + 1
    return ALL_BYTES - members if is_negated else frozenset(members)
