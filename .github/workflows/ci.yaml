# The gate, the long tier and the release (docs/internals/releasing.md). Nothing is published.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    uses: ./.github/workflows/script.yaml
    with:
      name: gate
      command: scripts/test all

  long-tier:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    needs: gate
    strategy:
      fail-fast: false
      matrix:
        part: [check, cluster, storms, disks, pressure, failpoints, simulation, outside, servers, mutants, fuzz, coverage, leaks, soak]
    uses: ./.github/workflows/script.yaml
    with:
      name: ${{ matrix.part }}
      command: scripts/proof ${{ matrix.part }} --restart
      results: tests/proof/${{ matrix.part }}.json*
      runner: ${{ vars.LONG_TIER_RUNNER }}

  release:
    if: github.event_name != 'schedule'
    needs: long-tier
    uses: ./.github/workflows/script.yaml
    with:
      name: release
      command: scripts/release
      results: target/packages
