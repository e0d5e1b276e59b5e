# The habits of the project; `just` lists them.

set shell := ["bash", "-euo", "pipefail", "-c"]

_list:
    @just --list

# Formatting, lints and licences.
check:
    scripts/test format scripts lint deny

# Formats and applies what clippy can mend by itself.
fix:
    cargo fmt --all
    eval "$(scripts/rocksdb)"; cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

# The gate, which every change must pass; `just test quick` gives a first answer.
test *stages:
    scripts/test {{ stages }}

# A storm of faults on a real cluster under load; the seed draws what happens.
nemesis SEED MINUTES="1" *arguments="":
    scripts/nemesis --seed {{ SEED }} --minutes {{ MINUTES }} {{ arguments }}

# Parts of the long tier; `just proof help` lists them. Writes docs/proof.md.
proof *parts:
    scripts/proof {{ parts }}

# Feeds random bytes to a decoder: wire, log, snapshot, cursor, config, keys, redis or etcd; or to all of them.
fuzz TARGET *bounds:
    scripts/fuzz {{ TARGET }} {{ bounds }}

# Puts known bugs into a copy of the code and watches a test notice each; `just mutants NAME` for one.
mutants *names:
    scripts/mutants {{ names }}

# One seed of the deterministic simulation, or `just sim fresh`: see docs/testing/simulation.md.
sim *arguments:
    scripts/sim {{ arguments }}

# The local cluster: `just cluster up`, `just cluster kill 2`, ...
cluster *arguments:
    scripts/cluster {{ arguments }}

# What goes to production, with profile-guided optimisation.
dist:
    scripts/dist

# The same as an archive and a Debian package.
release:
    scripts/release

# A fresh local cluster beside etcd and the limits of the machine: `just bench --quick`.
bench *arguments:
    scripts/bench {{ arguments }}
