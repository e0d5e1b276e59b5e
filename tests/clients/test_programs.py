"""The cookbook's programs print the documented output, and those of each client's README work for a new user."""

import os
import unittest

from drivers import CHOSEN, COOKBOOKS, clients, endpoints, nodes
from nodes import BINARIES, ROOT, run
from recipes import recipes
from tiers import long_tier

LANGUAGES = [language for language in CHOSEN if language in COOKBOOKS]


def variables() -> dict[str, str]:
    return os.environ | {"KV_ENDPOINTS": ",".join(endpoints(nodes()))}


@long_tier("programs with default timeouts, and packages that are installed as a new user does")
class Programs(unittest.TestCase):
    """One after the other, since all languages use the same keys."""

    def test_each_recipe_prints_the_cookbooks_output_and_leaves_no_state_behind(self) -> None:
        for language in LANGUAGES:
            for name, shown in recipes(ROOT):
                with self.subTest(language, recipe=name):
                    self.assertEqual(run(COOKBOOKS[language], name, env=variables()), shown)

    def test_each_readme_leads_from_nothing_to_a_transaction(self) -> None:
        for language in LANGUAGES:
            # Delete the keys that one README creates and the next expects to be missing.
            for key in ("ann", "bob", "seat:7"):
                clients()[0].call("delete", key=key)
            with self.subTest(language):
                if language == "rust":
                    self.assertEqual(run(BINARIES / "examples/transfer", env=variables()), "ann has 90\n")
                else:
                    run(ROOT / "scripts/clients" / language, "readme", env=variables())
