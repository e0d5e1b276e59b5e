"""How the scripts install the dependencies of tests, and report a failed installation."""

import hashlib
import io
import re
import socket
import tarfile
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from script_sandbox import ScriptSandbox

INSTALL_FAILED = 69
NPM_SOURCE = "tests/redis/applications"

# The stub of Python creates environments whose own Python is that stub too.
PYTHON = 'if [[ "$2" == venv ]]; then mkdir -p "$3/bin" && touch "$3/pyvenv.cfg" && cp "$0" "$3/bin/python"; fi'
UNREACHABLE = 'echo "connect ECONNREFUSED" >&2; exit 1'
# Maven 3.8 prints this if its repository is unreachable.
MAVEN_UNREACHABLE = 'echo "[ERROR] Could not transfer artifact a:b:pom:1: Connection refused"; exit 1'

# Runs stages of the gate, two at a time, so that their output goes to their logs.
GATE = """
NEEDS=([scripts]=tools [drivers]=tools [redis]=tools)
install_postgresql() { :; }
lint_ruby() { :; }
begin_run "$PWD/target/logs"
plan $STAGES
run_stages 2
report_skips
((${#FAILED_STAGES[@]} == 0))
"""


def archive(member: str, text: str) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name, content in ((member, text), (f"{member}-0/README.md", "not the program")):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content.encode()))
    return packed.getvalue()


class ReleasedBinaries(ScriptSandbox):
    """A server on loopback has the makers' archives, and the machine has no micromamba."""

    def setUp(self) -> None:
        super().setUp()
        self.stub(
            "cargo", 'mkdir -p "$4/bin" && printf "#!/bin/sh\\necho compiled" >"$4/bin/$7" && chmod +x "$4/bin/$7"'
        )
        self.stub("uname", 'if [[ "$1" == -m ]]; then echo "${MACHINE:-x86_64}"; else echo Linux; fi')
        self.archive = archive("cargo-nextest", "#!/bin/sh\necho released")
        self.requests: list[str] = []
        test = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                test.requests.append(self.path)
                self.send_response(HTTPStatus.OK)
                self.end_headers()
                self.wfile.write(test.archive)

            def log_message(self, *_: object) -> None:
                pass

        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        self.addCleanup(server.shutdown)
        self.port = server.server_port

    def install(self, name: str = "nextest", machine: str = "x86_64", *, pin: bool = True) -> str:
        """Installs and runs the tool. Without `pin`, the scripts expect the hash of the real archive."""
        version, digest = f"${name.upper()}_VERSION", hashlib.sha256(self.archive).hexdigest()
        entry = f"RELEASE_HASHES[cargo-{name}-{version}-Linux-{machine}]"
        pinning = f'[[ -n "${{{entry}}}" ]]; {entry}={digest}'
        return self.bash(
            f"""RELEASES_URL=http://127.0.0.1:{self.port}
            {pinning if pin else ""}
            install_cargo_tool cargo-{name} "{version}"
            cargo-{name}""",
            MACHINE=machine,
        )

    def test_nextest_is_downloaded_once_and_not_compiled(self) -> None:
        self.allow("curl")
        self.assertRegex(self.install(), "released\n$")
        self.assertEqual(self.install(), "released\n")
        (path,) = self.requests
        self.assertRegex(path, r"/(cargo-nextest-[\d.]+)/\1-x86_64-unknown-linux-gnu\.tar\.gz$")
        self.assertEqual(self.take_calls("cargo"), [])

    def test_wget_downloads_cargo_deny_for_arm_on_a_machine_without_curl(self) -> None:
        self.allow("wget")
        self.archive = archive("cargo-deny-1-aarch64-unknown-linux-musl/cargo-deny", "#!/bin/sh\necho released")
        self.assertRegex(self.install("deny", "aarch64"), "released\n$")
        self.assertRegex(self.requests[0], r"/([\d.]+)/cargo-deny-\1-aarch64-unknown-linux-musl\.tar\.gz$")

    def test_an_archive_with_another_hash_is_reported_and_never_run(self) -> None:
        self.allow("curl")
        self.archive = archive("cargo-nextest", f"#!/bin/sh\ntouch {self.home}/ran")
        output = self.install(pin=False)
        self.assertIn(f"has the SHA-256 {hashlib.sha256(self.archive).hexdigest()}, not the pinned", output)
        self.assertRegex(output, "compiled\n$")
        self.assertFalse((self.home / "ran").exists())

    def test_a_binary_that_does_not_start_is_compiled(self) -> None:
        self.allow("curl")
        self.archive = archive("cargo-nextest", "#!/bin/sh\necho GLIBC not found; exit 1")
        self.assertRegex(self.install(), "(?s)GLIBC not found.*compiled\n$")

    def test_the_tool_is_compiled_without_a_downloader(self) -> None:
        self.assertRegex(self.install(), "(?s)neither curl nor wget is installed.*compiled\n$")

    def test_the_tool_is_compiled_for_another_architecture(self) -> None:
        self.allow("curl")
        self.assertRegex(self.install(machine="riscv64", pin=False), "compiled\n$")
        self.assertEqual(self.requests, [])

    def test_the_tool_is_compiled_if_the_server_is_unreachable(self) -> None:
        self.allow("curl")
        closed = self.enterContext(socket.socket())
        closed.bind(("127.0.0.1", 0))
        self.port = closed.getsockname()[1]
        self.assertRegex(self.install(), r"(?s)CANNOT INSTALL the released binary.*curl: \(7\).*compiled\n$")


class Installers(ScriptSandbox):
    """All package managers are stubs that succeed, until a test replaces one."""

    def setUp(self) -> None:
        super().setUp()
        for source in (NPM_SOURCE, "tests/etcd/clients"):
            self.write(f"{source}/package.json", "{}")
            self.write(f"{source}/package-lock.json", source)
        self.write("tests/compat/requirements.txt", "grpcio==1")
        self.stub("python3", PYTHON)
        self.stub("apt-get", 'touch "${!#}_1.deb"')
        self.stub("mvn", 'for word; do [[ "$word" != -DoutputDirectory=* ]] || mkdir -p "${word#*=}"; done')
        for name in ("npm", "go", "dpkg-deb", "shellcheck", "ruby", "openssl", "mkfs.ext4", "clang-tidy-22"):
            self.stub(name, "")
        self.commit()


class SharedCache(Installers):
    """Several checkouts and runs use one cache."""

    def test_two_checkouts_install_the_same_packages_once_and_see_only_a_complete_installation(self) -> None:
        other = self.checkout("other")
        self.write(f"{NPM_SOURCE}/package.json", "{}", other)
        self.write(f"{NPM_SOURCE}/package-lock.json", NPM_SOURCE, other)
        self.stub("npm", "echo >~/started; until [[ -e ~/resume ]]; do sleep 0.05; done; mkdir node_modules")
        install = 'install_redis_npm && [[ -d "$NPM_PACKAGES/node_modules" ]]'
        first = self.start(install)
        second = self.start(
            f'until [[ -e ~/started ]]; do sleep 0.05; done; [[ ! -e "$NPM_PACKAGES" ]]; {install}', other
        )
        assert second.stdout is not None
        waiting = second.stdout.readline()
        (self.home / "resume").touch()
        self.assertIn("waiting for another run", waiting)
        self.finish(first)
        self.finish(second)
        self.assertEqual(len(self.take_calls("npm")), 1)

    def test_a_changed_lock_file_gets_a_directory_beside_the_old_one(self) -> None:
        script = 'install_redis_npm && install_python && say "$NPM_PACKAGES" "$PYTHON"'
        before = self.bash(script).splitlines()[-1]
        self.write(f"{NPM_SOURCE}/package-lock.json", "newer")
        self.write("tests/compat/requirements.txt", "grpcio==2")
        after = self.bash(script).splitlines()[-1]
        self.assertEqual(len(set(f"{before} {after}".split())), 4)
        self.bash(f'for path in {before} {after}; do [[ -e "$path" && "$path" == "$CACHE"/* ]]; done')

    def test_another_build_directory_installs_nothing(self) -> None:
        script = 'unpack redis-server && install_python && install_redis_npm && install_jars "$APPLICATIONS"'
        self.assertEqual(self.bash(script).count("installing"), 4)
        self.assertEqual(self.bash(script, CARGO_TARGET_DIR="elsewhere"), "")

    def test_a_failed_installation_leaves_nothing_and_a_later_run_repeats_it(self) -> None:
        self.stub("npm", f"mkdir node_modules; {UNREACHABLE}")
        self.bash("install_redis_npm", INSTALL_FAILED)
        self.assertEqual([path.suffix for path in self.tools.iterdir()], [".lock"])
        self.stub("npm", "")
        self.bash("install_redis_npm")

    def test_an_environment_whose_interpreter_is_gone_is_installed_again(self) -> None:
        self.bash('install_python && rm "$PYTHON"')
        self.assertIn("installing", self.bash('install_python && "$PYTHON"'))


class FailedInstallations(Installers):
    """A registry is unreachable."""

    def test_with_ci_the_tools_stage_fails_with_the_dependency_the_cause_and_the_remedy(self) -> None:
        for name in ("chromium", "sidekiq", "dpkg-shlibdeps", "systemd-analyze", "ip", "curl", "groff"):
            self.stub(name, "")
        for program, body, dependency, cause, remedy in (
            ("apt-get", UNREACHABLE, "the Debian package libatomic1", "ECONNREFUSED", "apt-get update"),
            ("python3", f'[[ "$1" == -c ]] || {{ {UNREACHABLE}; }}', "the Python packages", "ECONNREFUSED", "pip"),
            ("npm", UNREACHABLE, f"the npm packages of {NPM_SOURCE}", "ECONNREFUSED", "npm ping"),
            ("go", UNREACHABLE, "the Go modules of tests/redis", "ECONNREFUSED", "GOPROXY"),
            ("mvn", MAVEN_UNREACHABLE, "the Java libraries of tests/redis", "Connection refused", "Maven Central"),
        ):
            with self.subTest(program):
                working = (self.programs / program).read_text()
                self.stub(program, body)
                output = self.bash(GATE, 1, STAGES="redis:sentinel", TEST_TIER="long", CI="true")
                (self.programs / program).write_text(working)
                self.assertRegex(output, f"CANNOT INSTALL {dependency}.*:\n(    .*\n)*    .*{cause}\n  .*{remedy}")
                self.assertIn("== tools FAILED", output)
                self.assertNotIn("== redis", output)

    def test_without_ci_the_failure_is_shown_once_and_the_dependent_checks_are_listed(self) -> None:
        self.stub("npm", UNREACHABLE)
        self.stub("mvn", MAVEN_UNREACHABLE)
        self.stub("go", UNREACHABLE)
        output = self.bash(GATE, STAGES="scripts")
        self.assertRegex(output, f"(?s)CANNOT INSTALL the npm packages of {NPM_SOURCE}:.*ECONNREFUSED.*== scripts\n")
        not_run = output.partition("Not run on this machine:")[2]
        self.assertEqual(
            re.findall(r"the lint of (\w+): .* cannot be installed", not_run), ["Go", "Java", "JavaScript"]
        )
        for program in ("npm", "mvn", "go"):
            self.assertEqual(len(self.take_calls(program)), 1, program)

    def test_the_tests_that_compile_go_programs_are_listed_if_their_modules_are_missing(self) -> None:
        self.stub("go", UNREACHABLE)
        output = self.bash(GATE, STAGES="redis:sentinel", TEST_TIER="long")
        self.assertIn("tests/redis/test_sentinel.py: the Go modules cannot be installed", output)

    def write_clients(self) -> None:
        for name in ("python/requirements.txt", "typescript/package.json", "typescript/package-lock.json"):
            self.write(f"kv-client/{name}", name)
        for name in ("kv-client/java/pom.xml", "kv-client/java/src/main/proto/keyspaces.proto"):
            self.write(name, "")
        for name in ("v1/kv.proto", "access/v1/access.proto"):
            self.write(f"kv-proto/proto/kv/{name}", "")

    def test_a_client_whose_packages_are_missing_is_listed_and_fails_the_tools_stage_with_ci(self) -> None:
        self.write_clients()
        self.bash("install_postgresql() { :; }; install_gate_tools")
        for language, program, body in (
            ("python", "python3", f'[[ "$1" == -c ]] || {{ {UNREACHABLE}; }}'),
            ("typescript", "npm", UNREACHABLE),
            ("go", "go", UNREACHABLE),
            ("java", "mvn", MAVEN_UNREACHABLE),
        ):
            with self.subTest(language):
                self.take_calls(program)
                working = (self.programs / program).read_text()
                self.stub(program, body)
                output = self.bash(GATE, STAGES="drivers", KV_CLIENTS=language)
                self.assertIn(f"  the {language} client: its packages cannot be installed", output)
                self.assertEqual(output.count("CANNOT INSTALL"), 1, output)
                output = self.bash(GATE, 1, STAGES="drivers", KV_CLIENTS=language, CI="true")
                self.assertRegex(output, f"(?s)CANNOT INSTALL [^\n]* of kv-client/{language}.*== tools FAILED")
                (self.programs / program).write_text(working)

    def test_a_schema_that_maven_cannot_compile_fails_the_client_and_is_no_failed_installation(self) -> None:
        self.write_clients()
        self.stub("mvn", 'echo "[ERROR] protoc did not exit cleanly"; exit 1')
        output = self.bash(GATE, 1, STAGES="drivers", KV_CLIENTS="java")
        self.assertRegex(output, "(?s)protoc did not exit cleanly.*== drivers FAILED")
        self.assertNotIn("CANNOT INSTALL", output)

    def test_an_installer_that_hangs_is_ended(self) -> None:
        self.stub("npm", "exec sleep 600")
        output = self.bash("install_redis_npm", INSTALL_FAILED, TEST_INSTALL_SECONDS="1")
        self.assertIn("npm did not finish in 1 s", output)
