"""Tests the README's commands and examples against the insecure cluster at KV_ENDPOINTS.

The argument is a directory for mypy's cache.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import venv
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1]
README = (SOURCE / "README.md").read_text()
FORGET = """
from kv_client import Client, Delete
with Client("127.0.0.1:7001", timeout=50) as client:
    client.batch([Delete("ann"), Delete("bob")])
"""


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", README, re.MULTILINE | re.DOTALL)


def run(*command: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    ran = subprocess.run(command, cwd=cwd, env=env, stdout=subprocess.PIPE, text=True, timeout=300, check=False)
    if ran.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} failed:\n{ran.stdout}")
    return ran.stdout


def repository(folder: Path) -> str:
    """One with the same layout, and with what is not committed yet."""
    shutil.copytree(SOURCE, folder / "kv-client/python")
    # Inside of a hook, git would go by these and not by the folder.
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message=The client"]):
        run(*git, *command, cwd=folder, env=env)
    return folder.as_uri()


def install(project: Path, command: str, url: str) -> None:
    """Into the project's environment. It uses the pip of these tools, since its own takes seconds to install."""
    venv.create(project / "venv", symlinks=True)
    pip = f'pip() {{ "{sys.executable}" -m pip --python venv/bin/python --disable-pip-version-check --quiet "$@"; }}'
    env = os.environ | {"FOLDER": str(SOURCE.parents[1]), "REPOSITORY": url, "PIP_COMPILE": "0"}
    run("bash", "-c", f"{pip}; {command}", cwd=project, env=env)


def program(project: Path, text: str) -> str:
    (project / "main.py").write_text(text.replace("127.0.0.1:7001", os.environ["KV_ENDPOINTS"].split(",")[0]))
    return run(project / "venv/bin/python", "-I", "main.py", cwd=project)


def main(scratch: Path, cache: str) -> None:
    commands, (ten_lines, *others) = blocks("sh")[0].splitlines(), blocks("python")
    projects, url = [scratch / "from-folder", scratch / "from-git"], repository(scratch / "repository")
    with ThreadPoolExecutor() as pool:
        list(pool.map(install, projects, commands, [url, url]))
    for project in projects:
        program(project, FORGET)
        if (printed := program(project, ten_lines)) != "ann has 90\n":
            sys.exit(f"the ten lines printed {printed!r}")
    project = projects[0]
    install(project, re.findall(r"`(pip install .*\[otel].*?)`", README)[0], url)
    program(project, "\n".join([*(block for block in others if "Tls(" not in block), "unittest.main()"]))
    (project / "ten_lines.py").write_text(ten_lines)
    (project / "others.py").write_text("\n".join(others))
    mypy = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={cache}", "--python-executable=venv/bin/python"]
    run(*mypy, "ten_lines.py", "others.py", cwd=project)
    print(f"installed in {len(projects)} ways; {1 + len(others)} blocks are fine")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder), sys.argv[1])
