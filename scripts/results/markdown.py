"""Markdown for the generated parts of the manual: tables, rounded numbers, and blocks between markers. No I/O.

A block is enclosed in two comments, which name it. The first may add a remark after a colon:

    <!-- headline: written by scripts/bench -->
    ...
    <!-- /headline -->
"""

import math
import re
import textwrap
from collections.abc import Collection, Iterable, Sequence

LINE_WIDTH = 120


def significant(value: float, digits: int = 3) -> str:
    """Rounds to significant digits and separates thousands: 12345 is "12,300", and 0.04561 is "0.0456"."""
    if not math.isfinite(value):
        raise ValueError(f"cannot round {value}")
    if value == 0:
        return "0"
    rounded = f"{value:.{digits - 1}e}"
    exponent = int(rounded.partition("e")[2])
    return f"{float(rounded):,.{max(digits - 1 - exponent, 0)}f}"


def table(header: Sequence[str], rows: Iterable[Sequence[str]], right: Collection[int] = ()) -> str:
    """A table without a final newline. The columns whose indexes are in `right` are aligned to the right."""

    def line(cells: Sequence[str]) -> str:
        if len(cells) != len(header):
            raise ValueError(f"the row {list(cells)} does not have the {len(header)} cells of {list(header)}")
        return "|" + "".join(f" {cell} |" if cell else " |" for cell in (cell.replace("|", "\\|") for cell in cells))

    rule = "|" + "".join("--:|" if column in right else "---|" for column in range(len(header)))
    return "\n".join([line(header), rule, *map(line, rows)])


def paragraph(text: str) -> str:
    """Wraps text at the manual's line width."""
    return textwrap.fill(text, LINE_WIDTH, break_long_words=False, break_on_hyphens=False)


def replace_block(page: str, name: str, content: str) -> str:
    """Replaces the content of the block `name`, and keeps its markers. The page must have exactly one such block."""
    quoted = re.escape(name)
    block = re.compile(rf"(<!-- {quoted}(?:: [^>]*)? -->\n).*?(<!-- /{quoted} -->)", re.DOTALL)
    replaced, count = block.subn(lambda match: match[1] + content.strip("\n") + "\n" + match[2], page)
    if count != 1:
        raise ValueError(f"expected one block between <!-- {name} --> and <!-- /{name} -->, but found {count}")
    return replaced
