# Common development tasks; `just` lists them.

set shell := ["bash", "-euo", "pipefail", "-c"]

_list:
    @just --list

# Formatting, lints and licences.
check:
    scripts/test format scripts variants lint deny

# Formats the code and applies clippy's automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# The Rust tests; `just test all` is the gate, which every change must pass.
test *stages:
    scripts/test {{ stages }}

# Injects faults into a real cluster under load; the seed determines the faults.
nemesis SEED MINUTES="1" *arguments="":
    scripts/nemesis --seed {{ SEED }} --minutes {{ MINUTES }} {{ arguments }}

# Parts of the long tier; `just proof help` lists them. Writes docs/results/tests.md.
proof *parts:
    scripts/proof {{ parts }}

# Fuzzes one target of `scripts/fuzz list`, or all, for so many seconds each.
fuzz TARGET *seconds:
    scripts/fuzz {{ TARGET }} {{ seconds }}

# Mutation testing: checks that a test catches each known bug; `just mutants NAME` runs one.
mutants *names:
    scripts/mutants {{ names }}

# One seed of the deterministic simulation, or `just sim fresh`: see docs/testing/simulation.md.
sim *arguments:
    scripts/sim {{ arguments }}

# The local cluster: `just cluster up`, `just cluster kill 2`, ...
cluster *arguments:
    scripts/cluster {{ arguments }}

# Builds the production binaries, with profile-guided optimisation.
dist:
    scripts/dist

# Builds and checks all packages of a release, from a clean clone.
release:
    scripts/release

# Benchmarks a new local cluster against etcd and the machine's limits: `just bench --quick`.
bench *arguments:
    scripts/bench {{ arguments }}
