"""Builds readable keys from strings, integers and times, which sort part by part. All clients share the format.

    key("by-user", "ann", placed_at, 42) == "by-user/ann/20300104T173805.000000Z/00000000000000000042"

Not here: the encoded keys by which data is partitioned (keys).
"""

import re
from datetime import UTC, datetime
from urllib.parse import unquote_to_bytes

from . import _arguments as arguments
from .data import Data, KeyPart

_ESCAPED = re.compile(r"[%/{}\x00-\x1f]")
"""Braces would form a hash tag."""
_MALFORMED_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


def key(*parts: KeyPart) -> str:
    """Joins the parts with `/`. Integers from -2**63 to 2**64 - 1, and times with a zone, sort by their value.

    Strings sort by their escaped UTF-8 bytes and the following `/`, so `Ann Lee/` precedes `Ann/`.
    """
    if not parts:
        raise arguments.invalid("parts", "a key needs at least one part")
    return "/".join(map(_format, parts))


def key_prefix(*parts: KeyPart) -> str:
    """Returns the prefix of all keys that have further parts after these."""
    return key(*parts) + "/"


def split_key(key: Data) -> list[str]:
    """Returns the parts of a key as unescaped strings. `int` and `datetime.fromisoformat` parse the other types.

    A negative integer is `-int(part) - 10**20`.
    """
    encoded = arguments.encoded(key, "key")
    if _MALFORMED_ESCAPE.search(encoded):
        raise arguments.invalid("key", "has a % that is not followed by two hexadecimal digits")
    try:
        return [unquote_to_bytes(part).decode() for part in encoded.split(b"/")]
    except UnicodeDecodeError:
        raise arguments.invalid("key", "has a part that is not UTF-8") from None


def _format(part: object) -> str:
    if isinstance(part, str):
        try:
            part.encode()
        except UnicodeEncodeError:
            raise arguments.invalid("parts", "a string cannot be encoded as UTF-8") from None
        return _ESCAPED.sub(lambda found: f"%{ord(found[0]):02X}", part)
    if isinstance(part, int) and not isinstance(part, bool):
        number = int(arguments.number(part, "parts", -arguments.INT64_MAX - 1, arguments.UINT64_MAX))
        return f"{number:020}" if number >= 0 else f"-{10**20 + number}"
    if isinstance(part, datetime):
        return _format_time(part)
    raise arguments.invalid("parts", f"each must be a str, an int or a datetime, not {type(part).__name__}")


def _format_time(time: datetime) -> str:
    if time.utcoffset() is None:
        raise arguments.invalid("parts", "a datetime needs a time zone, as in datetime.now(UTC)")
    try:
        utc = time.astimezone(UTC)
    except OverflowError:
        raise arguments.invalid("parts", "a datetime must lie in the years 1 to 9999 in UTC") from None
    return f"{utc.year:04}{utc:%m%dT%H%M%S.%f}Z"
