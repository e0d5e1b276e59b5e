# Runs one script on Debian 12 with all toolchains, and attaches its logs and results to the run.
name: Script

on:
  workflow_call:
    inputs:
      name:
        description: The name of the cache and of the attachments
        type: string
        required: true
      command:
        description: The script with its arguments
        type: string
        required: true
      results:
        description: The files to attach besides the logs
        type: string
      runner:
        description: The runner's label
        type: string

permissions:
  contents: read

jobs:
  run:
    runs-on: ${{ inputs.runner || 'ubuntu-24.04' }}
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # Tests mount loop devices and keep their data in /dev/shm. The init process reaps orphaned nodes.
      options: --privileged --init --volume /dev:/dev
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # Upgrade tests build released commits, and a package's version counts all commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Install toolchains
        run: |
          git config --global --add safe.directory '*'
          rustup component add clippy rustfmt
          apt-get update
          apt-get install --yes --no-install-recommends zstd
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - name: Install Maven
        env:
          VERSION: 3.10.3
          SHA256: b1700e1b386c37af31b844749c33b478b7074646af6bd7f399eede47538176a1
        run: |
          curl --fail --silent --show-error --location --output /tmp/maven.tar.gz \
            "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz"
          echo "$SHA256  /tmp/maven.tar.gz" | sha256sum --check
          tar -xzf /tmp/maven.tar.gz -C /opt
          ln -s "/opt/apache-maven-$VERSION/bin/mvn" /usr/local/bin/mvn
      - uses: actions/setup-go@v6
        with:
          go-version-file: kv-client/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # The builds of actions/setup-python are for Ubuntu. The links keep conda-forge's other programs off the PATH.
      - name: Install Python
        run: |
          micromamba create --yes --quiet --prefix /opt/python --channel conda-forge python=3.15
          ln -s /opt/python/bin/python3 /opt/python/bin/python3.15 /usr/local/bin
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/kv/rocksdb-*
            ~/.cache/kv/released-*
          key: ${{ inputs.name }}-${{ hashFiles('Cargo.lock', 'scripts/rocksdb') }}
          restore-keys: |
            ${{ inputs.name }}-
            gate-
      - run: ${{ inputs.command }}
      # The upload rejects file names with a colon, such as storm:1.log.
      - name: Pack the logs
        if: always()
        run: mkdir -p target/logs && tar -czf target/logs.tar.gz -C target logs
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: ${{ inputs.name }}-logs
          path: target/logs.tar.gz
      - uses: actions/upload-artifact@v4
        if: always() && inputs.results
        with:
          name: ${{ inputs.name }}
          path: ${{ inputs.results }}
