"""The package's version and licence."""

import kv_client as kv
from fakes import SOURCE


def test_the_version_constant_and_the_licence_are_current() -> None:
    assert f'\nversion = "{kv.__version__}"\n' in (SOURCE.parent / "pyproject.toml").read_text()
    assert (SOURCE.parent / "LICENSE").read_text() == (SOURCE.parents[2] / "LICENSE").read_text()
