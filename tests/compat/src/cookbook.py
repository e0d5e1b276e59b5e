"""Cookbooks: a release's example programs compile against today's clients, and print the recorded output.

The Rust programs are built with the workspace. The others are built here, against the client that
`scripts/clients/LANGUAGE build` leaves in the target directory.

A release may also have programs for the calls that it added and that its cookbook lacks. They are laid out like a
cookbook, and run on a secure cluster with the range keyspace `calls` and the variables CA_FILE and TOKEN_FILE.
"""

import json
import re
import shlex
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from cluster import Cluster, running
from version import HANG_SECONDS, KIT, ROOT, Finding, Version, build_folder, records, skip

# In the directory of a release: a directory for each language, and the output of each recipe.
COOKBOOK = "cookbook"
CALLS = "calls"
OUTPUT = "output.json"

# The cookbook's page in releases up to e55afe38, and in later ones.
PAGES = ("docs/cookbook.md", "docs/develop/cookbook.md")

SOURCES = {
    "rust": "kv-client/examples/cookbook",
    "python": "kv-client/python/cookbook",
    "typescript": "kv-client/typescript/cookbook",
    "go": "kv-client/go/cookbook",
    "java": "kv-client/java/cookbook",
}
TOOLCHAINS = {"python": ["python3"], "typescript": ["node", "npm"], "go": ["go"], "java": ["java", "javac", "mvn"]}

# The first build of a client downloads and compiles its dependencies.
BUILD_SECONDS = 3000

# The compiler options of a user's project.
TYPESCRIPT_OPTIONS = {
    "target": "es2023",
    "lib": ["es2023", "esnext.disposable"],
    "module": "node16",
    "types": ["node"],
    "strict": True,
    "skipLibCheck": True,
    "rootDir": ".",
    "outDir": "build",
}

RUST_TARGET = """
[[bin]]
name = "compat-{programs}-{release}"
path = "releases/{release}/{programs}/rust/main.rs"
test = false
doc = false
"""

# Returns the shell command that runs a recipe.
Launcher = Callable[[str], str]


class BuildError(Exception):
    """The output of a failed compiler or type checker."""


def check(language: str, version: Version) -> Iterator[Finding]:
    if not build_client(language, version, f"cookbook-{language}"):
        return
    for release, sources in (*records(f"{COOKBOOK}/{language}"), *records(f"{CALLS}/{language}")):
        programs = sources.parent.name
        with tempfile.TemporaryDirectory(prefix="kv-compat-") as scratch:
            project = Path(shutil.copytree(sources, Path(scratch) / f"{programs}-{release}"))
            try:
                launcher = COMPILERS[language](version, project)
            except BuildError as error:
                yield f"{release} {programs}: compiles", str(error).splitlines()
                continue
            yield f"{release} {programs}: compiles", []
            with running(version, secure=programs == CALLS) as cluster:
                variables = prepare_calls(cluster) if programs == CALLS else ""
                for recipe, expected in json.loads((sources.parent / OUTPUT).read_text()).items():
                    done = cluster.run(f"{variables} {launcher(recipe)}")
                    faults = [] if done.stdout == expected else [f"it prints {done.stdout!r}, not {expected!r}"]
                    if done.returncode != 0:
                        faults += [f"it ends with {done.returncode}", *done.stderr.splitlines()]
                    yield f"{release} {programs}: {recipe}", faults


def build_client(language: str, version: Version, part: str) -> bool:
    """Builds today's client. If its toolchain is missing, reports that the part is skipped, and returns False."""
    missing = [tool for tool in TOOLCHAINS.get(language, ()) if not shutil.which(tool)]
    if missing:
        skip(part, f"{missing[0]} is not installed")
    elif language in TOOLCHAINS:
        build(version, [ROOT / "scripts/clients" / language, "build"])
    return not missing


def prepare_calls(cluster: Cluster) -> str:
    """Creates the keyspace and the credentials. Returns shell assignments of the variables that name their files."""
    cluster.json("keyspace create calls --range")
    cluster.json("user create app --admin --no-password")
    cluster.json('api-key create app --out "$SCRATCH/api-key"')
    cluster.must('kvctl cluster-secret --show "$KV_HOME/secret" --certificate >"$SCRATCH/ca.pem"')
    # A new API key reaches each node after a short delay.
    for endpoint in cluster.endpoints():
        whoami = f'KV_TLS_CA="$SCRATCH/ca.pem" KV_TOKEN_FILE="$SCRATCH/api-key" kvctl --endpoints {endpoint} whoami'
        cluster.must(f"until {whoami}; do ((SECONDS < {HANG_SECONDS})) || exit 1; sleep 0.2; done")
    return 'CA_FILE="$SCRATCH/ca.pem" TOKEN_FILE="$SCRATCH/api-key"'


def record(version: Version, release: Path) -> None:
    """Copies the programs from the release's commit, and their output from its cookbook page."""
    for language, sources in SOURCES.items():
        directory = release / COOKBOOK / language
        directory.mkdir(parents=True, exist_ok=True)
        archive = release / "cookbook.tar"
        build(version, ["git", "archive", "--output", archive, f"{release.name}:{sources}"])
        shutil.unpack_archive(archive, directory)
        archive.unlink()
    (path,) = build(version, ["git", "ls-tree", "--name-only", release.name, *PAGES]).split()
    page = build(version, ["git", "show", f"{release.name}:{path}"])
    output = dict(re.findall(r"^## (\w+)$.*?^```text\n(.*?)^```", page, re.M | re.S))
    if not output:
        raise RuntimeError(f"{path} shows the output of no recipe")
    (release / COOKBOOK / OUTPUT).write_text(json.dumps(output, indent=1) + "\n")
    for programs in (COOKBOOK, CALLS):
        add_rust_target(release, programs)


def add_rust_target(release: Path, programs: str) -> None:
    """Adds the Rust program of this directory of a release, if it has one, to the package kv-compat."""
    manifest = KIT / "Cargo.toml"
    target = RUST_TARGET.format(programs=programs, release=release.name)
    if (release / programs / "rust").exists() and target not in manifest.read_text():
        manifest.write_text(manifest.read_text() + target)


def build(
    version: Version, command: list[str | Path], cwd: Path = ROOT, variables: Mapping[str, str] | None = None
) -> str:
    """Runs a build step that must succeed, and returns its output."""
    done = version.run(join(*command), variables, cwd, seconds=BUILD_SECONDS)
    if done.returncode != 0:
        raise BuildError(f"{Path(command[0]).name} ended with {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def join(*words: str | Path) -> str:
    return shlex.join(map(str, words))


def compile_rust(version: Version, project: Path) -> Launcher:
    program = version.program(f"compat-{project.name}")
    return lambda recipe: join(program, recipe)


def compile_python(version: Version, project: Path) -> Launcher:
    built = build_folder() / "clients/python"
    python = built / "tools/bin/python"
    library = built / "program/src"
    options = ["--check-untyped-defs", "--follow-imports=silent", f"--cache-dir={built / 'mypy-compat'}"]
    build(version, [python, "-m", "mypy", *options, "."], project, {"MYPYPATH": str(library)})
    return lambda recipe: join("env", f"PYTHONPATH={library}", python, "-B", project / f"recipe_{recipe}.py")


def compile_typescript(version: Version, project: Path) -> Launcher:
    package = build_folder() / "clients/typescript/package"
    (project / "node_modules").mkdir()
    (project / "node_modules/kv-client").symlink_to(package)
    (project / "node_modules/@types").symlink_to(package / "node_modules/@types")
    (project / "tsconfig.json").write_text(json.dumps({"compilerOptions": TYPESCRIPT_OPTIONS, "include": ["*.mts"]}))
    build(version, [package / "node_modules/.bin/tsc", "--project", "."], project)
    return lambda recipe: join("node", project / "build/main.mjs", recipe)


def compile_go(version: Version, project: Path) -> Launcher:
    program = project / "cookbook"
    # Files that are named one by one may lie outside of the module that resolves their imports.
    files = sorted(project.glob("*.go"))
    flags = {"GOFLAGS": "-trimpath -buildvcs=false", "GOWORK": "off"}
    # The OpenTelemetry hook is a module of its own, which requires the client.
    uses_hook = any("kv/kvotel" in file.read_text() for file in files)
    module = ROOT / "kv-client/go" / ("kvotel" if uses_hook else "")
    build(version, ["go", "build", "-o", program, *files], module, flags)
    return lambda recipe: join(program, recipe)


def compile_java(version: Version, project: Path) -> Launcher:
    built = build_folder() / "clients/java"
    # The frozen classes come first, because the client's build has today's cookbook under the same names.
    path = f"{project}/classes:{built}/classes:{built}/messages/classes:{built}/messages/*"
    files = sorted(project.glob("*.java"))
    build(version, ["javac", "-encoding", "UTF-8", "-proc:none", "-cp", path, "-d", project / "classes", *files])
    return lambda recipe: join("java", "-XX:TieredStopAtLevel=1", "-cp", path, "kv.cookbook.Cookbook", recipe)


# Each takes a copy of the sources in a directory such as cookbook-10bc577.
COMPILERS: dict[str, Callable[[Version, Path], Launcher]] = {
    "rust": compile_rust,
    "python": compile_python,
    "typescript": compile_typescript,
    "go": compile_go,
    "java": compile_java,
}
