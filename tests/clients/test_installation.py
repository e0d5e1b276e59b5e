"""An installation recipe must fail with the cause if the client cannot be built."""

import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from drivers import CHOSEN
from nodes import ROOT, WAIT_SECONDS


@unittest.skipUnless("typescript" in CHOSEN, "KV_CLIENTS leaves the TypeScript client out")
class TypeScript(unittest.TestCase):
    """npm is offline and has an empty cache, so the build cannot install its compiler."""

    def test_a_failed_build_fails_the_installation_from_git_with_its_cause(self) -> None:
        source = ROOT / "kv-client/typescript"
        (recipe,) = re.findall(r"^```sh\n(git clone.*?)^```", (source / "README.md").read_text(), re.M | re.DOTALL)
        with tempfile.TemporaryDirectory(prefix="kv-test-") as name:
            scratch = Path(name)
            repository, project = scratch / "repository", scratch / "project"
            package = repository / "kv-client/typescript"
            shutil.copytree(source, package, ignore=shutil.ignore_patterns("node_modules", "dist", "build"))
            project.mkdir()
            (project / "package.json").write_text("{}")
            # Inside a hook, git would obey the GIT_ variables instead of the directory.
            env = {key: value for key, value in os.environ.items() if not key.startswith("GIT_")}
            git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
            for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message=The client"]):
                subprocess.run([*git, *command], cwd=repository, env=env, check=True)
            env |= {"REPOSITORY": repository.as_uri(), "npm_config_cache": str(scratch / "cache")}
            env |= {"npm_config_offline": "true", "npm_config_audit": "false", "npm_config_update_notifier": "false"}
            # Without -e, as in an interactive shell.
            command = ["bash", "-c", recipe]
            result = subprocess.run(
                command, cwd=project, env=env, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
            )
        self.assertNotEqual(result.returncode, 0, result.stdout)
        self.assertIn("ENOTCACHED", result.stderr)
