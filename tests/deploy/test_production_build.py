"""When scripts/dist records a profile and when it reuses one, shown with a stub for the compiler and the nodes."""

from script_sandbox import ScriptSandbox

# A binary is a script whose last line shows its source, flags and commit. As kvctl it reports a good workload.
CARGO = r"""
[[ "$1" != tree ]] || exec cat crates
[[ "$*" == *"-p kv-node -p kvctl"* ]] || exit 1
flags="${CARGO_ENCODED_RUSTFLAGS?}" binary="$CARGO_TARGET_DIR/host/dist/${!#}"
mkdir -p "${binary%/*}"
cat >"$binary" <<END
#!/bin/sh
seq 101 && echo '"total":{"count":1,"failed":0,' && exit ${LOAD_EXIT_CODE:-0}
# $(<source) [$flags] ${KV_COMMIT-from git}
END
chmod +x "$binary"
echo "${!#} ${flags%%=*}" >>~/builds.calls
"""
CLUSTER = """
case "$1" in
    up)
        grep -q profile-generate "$KV_BINARIES/kv-node" || exit 1
        mkdir -p "$KV_HOME/node1" && echo 7 >"$KV_HOME/node1/pid"
        ;;
    down) mkdir -p "${LLVM_PROFILE_FILE%/*}" && echo counts >"${LLVM_PROFILE_FILE/\\%p/7}" ;;
esac
"""
# Builds the load generator of the etcd API.
GO = r"""
[[ "$3" == build ]] || exit 0
printf '#!/bin/sh\necho %s\n' "'\"operations\":1,\"errors\":0,'" >"$7" && chmod +x "$7"
"""
MANIFEST = "[profile.dev]\nopt-level = {dev}\n\n[profile.dist]\nopt-level = {dist}\n"
RECORDING = ["kvctl ", "kv-node -Cprofile-generate", "kv-node -Cprofile-use"]
REUSING = ["kvctl ", "kv-node -Cprofile-use"]


class ProductionBuild(ScriptSandbox):
    """Each test starts after a first build."""

    def setUp(self) -> None:
        super().setUp()
        self.stub("cargo", CARGO)
        self.stub("go", GO)
        self.stub("rustc", 'if [[ "$1" == -vV ]]; then echo "host: host" && cat compiler; else echo ~/rust/lib; fi')
        (self.home / "rust/lib").mkdir(parents=True)
        self.stub("llvm-profdata", 'cat "${@:4}" >"$3"', self.home / "rust/bin")
        for name in ("curl", "redis-benchmark", "python3"):
            self.stub(name, "")
        for name, body in (("install", ""), ("rocksdb", ""), ("cluster", CLUSTER)):
            self.stub(name, body, self.root / "scripts")
        for name in ("source", "crates", "compiler", "LICENSE", ".cargo/config.toml"):
            self.write(name, "first\n")
        self.write("Cargo.toml", MANIFEST.format(dev=0, dist=3))
        self.first = self.commit()
        self.assertTrue(self.records())

    def records(self, *arguments: str, **variables: str) -> bool:
        """Runs the script, and returns whether it recorded a profile."""
        self.output = self.bash(f"scripts/dist {' '.join(arguments)}", 0, **variables)
        self.builds = self.take_calls("builds")
        self.assertIn("-Cprofile-use=", self.program("kv-node"))
        return bool(self.take_calls("llvm-profdata"))

    def program(self, name: str) -> str:
        return (self.root / "target/production" / name).read_text().splitlines()[-1]

    def test_kvctl_is_built_once_without_a_profile_and_the_node_twice(self) -> None:
        self.assertEqual(self.builds, RECORDING)
        self.assertEqual(self.program("kvctl"), f"# first [] {self.first[:10]}")
        self.assertRegex(self.program("kv-node"), f"] {self.first[:10]}$")
        self.assertEqual(self.take_calls("rocksdb"), ["--production"])
        self.assertRegex(self.output, "/production/kv-node\n.*/production/kvctl\n")

    def test_the_profile_is_reused_and_its_commit_is_named_if_it_is_another(self) -> None:
        self.assertFalse(self.records())
        self.assertIn("reusing the profile of this commit", self.output)
        self.write("source", "second")
        self.write("Cargo.toml", MANIFEST.format(dev=1, dist=3))
        second = self.commit()
        self.assertFalse(self.records(KV_COMMIT="named"))
        self.assertEqual(self.builds, REUSING)
        self.assertIn(f"reusing the profile of commit {self.first[:10]} for {second[:10]}", self.output)
        self.assertRegex(self.program("kv-node"), "^# second .* named$")

    def test_a_commit_of_only_tests_and_docs_leaves_the_programs_unchanged(self) -> None:
        before = self.program("kv-node"), self.program("kvctl")
        for name in ("docs/a.svg", "tests/a.rs", "kv-node/README.md", "kv-raft/tests/a.rs", "kv-raft/src/a/tests.rs"):
            self.write(name, "new")
        self.commit()
        self.assertFalse(self.records("--fresh-profile"))
        self.assertEqual((self.program("kv-node"), self.program("kvctl")), before)
        self.write("kv-raft/src/a.rs", "new")
        changed = self.commit()
        self.records()
        self.assertRegex(self.program("kv-node"), f"] {changed[:10]}$")

    def test_a_fresh_profile_is_recorded_unless_the_code_is_the_same(self) -> None:
        self.write("source", "second")
        self.assertTrue(self.records("--fresh-profile"))
        self.assertEqual(self.builds, RECORDING)
        self.commit()
        self.assertFalse(self.records("--fresh-profile", KV_COMMIT="named"))

    def test_a_profile_whose_symbol_names_would_not_match_is_replaced(self) -> None:
        for name, text in (("compiler", "2"), ("crates", "2"), ("Cargo.toml", MANIFEST.format(dev=0, dist=2))):
            with self.subTest(name):
                self.write(name, text)
                self.assertTrue(self.records())
                self.assertIn("the last profile does not apply", self.output)
        self.assertTrue(self.records(RUSTFLAGS="-Ctarget-cpu=native"))

    def test_a_missing_profile_and_one_of_other_workloads_are_replaced(self) -> None:
        (self.root / "target/counting/kv.profdata").unlink()
        self.assertTrue(self.records())
        self.bash("sed -i 's/one 8 put/one 9 put/' scripts/dist")
        self.assertTrue(self.records())

    def test_omitted_workloads_are_reported_again_and_a_fresh_profile_adds_them(self) -> None:
        self.write("source", "second")
        self.stub("go", "exit 1")
        self.assertTrue(self.records("--fresh-profile"))
        self.stub("go", GO)
        self.assertFalse(self.records())
        self.assertIn("when the profile was recorded, tests/bench/etcd-load", self.output)
        self.assertTrue(self.records("--fresh-profile"))
        self.assertFalse(self.records())
        self.assertNotIn("when the profile was recorded", self.output)

    def test_a_failed_workload_leaves_the_programs_and_no_profile_to_reuse(self) -> None:
        self.write("source", "second")
        self.assertIn("profiling failed", self.bash("scripts/dist --fresh-profile", 1, LOAD_EXIT_CODE="1"))
        self.assertRegex(self.program("kv-node"), "^# first")
        self.assertTrue(self.records())

    def test_an_unknown_argument_is_refused(self) -> None:
        self.assertIn("unknown argument '--fresh'", self.bash("scripts/dist --fresh", 1))
        self.assertEqual(self.take_calls("builds"), [])
