"""The recipes of the cookbook, which tests/clients runs from the source tree and tests/release from the packages."""

import re
from pathlib import Path


def recipes(root: Path) -> list[tuple[str, str]]:
    """The name and the output of each recipe, from the manual in a source tree or an unpacked archive."""
    text = (root / "docs/develop/cookbook.md").read_text()
    found = re.findall(r"^## (\w+)$.*?^```text\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    assert len(found) == 8, found
    return found
