"""Counts, lists and times as the report of the long tier writes them."""

from collections.abc import Iterable

from markdown import significant


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(items: Iterable[str], conjunction: str = "and") -> str:
    """Joins items as in "a, b and c"."""
    words = list(items)
    return "".join(words) if len(words) < 2 else f"{', '.join(words[:-1])} {conjunction} {words[-1]}"


def percent(part: int, whole: int, decimals: int) -> str:
    """A share, rounded down so that it never seems to reach a limit that it missed."""
    units, fraction = divmod(part * 100 * 10**decimals // max(whole, 1), 10**decimals)
    return f"{units}.{fraction:0{decimals}}%"


def seconds(milliseconds: int, limit_ms: int | None = None) -> str:
    """A time with two digits, or with more if rounding would make it equal a limit from which it differs."""
    digits = 2 if milliseconds < 100_000 else 3
    while milliseconds != limit_ms and float(f"{milliseconds:.{digits}g}") == limit_ms:
        digits += 1
    return f"{significant(milliseconds / 1000, digits)} s"
