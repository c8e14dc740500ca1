name: CI

on:
  push:
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 3 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: # the tests mount file systems and create network namespaces and loop devices
      image: debian:12
      options: --privileged --init --shm-size 8g --volume /dev/fuse:/dev/fuse
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: tests
            command: .ci/run
          - name: security audit
            command: scripts/setup && scripts/audit_deployment
          - name: dependency scan
            command: scripts/setup --dev && DWFS_ADVISORIES="$ADVISORIES" scripts/scan_dependencies
    steps:
      - name: Install what the checkout and the tests assume
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends ca-certificates git bzip2 curl procps psmisc
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run the released commits
          persist-credentials: false
      - if: matrix.name == 'tests'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Run the ${{ matrix.name }}
        env:
          ADVISORIES: ${{ vars.DWFS_ADVISORIES || 'https://osv-vulnerabilities.storage.googleapis.com/PyPI/all.zip' }}
        run: ${{ matrix.command }}

  long:
    name: long tests of ${{ matrix.area }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: debian:12
      options: --privileged --init --shm-size 8g --volume /dev/fuse:/dev/fuse --volume /mnt/scratch:/scratch
    strategy:
      fail-fast: false
      matrix:
        area:
          - architecture
          - browser
          - catalog
          - cluster
          - containers
          - contract
          - csi
          - encryption
          - external
          - gateway
          - harness
          - hosts
          - integration
          - lease_simulation
          - monitoring
          - mount
          - native
          - packaging
          - partitions
          - peers
          - power_cuts
          - properties
          - qualification
          - recovery
          - regions
          - security
          - sharing
          - simulation
          - system_simulation
          - unit
    steps:
      - name: Install what the checkout and the tests assume
        run: |
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends ca-certificates git bzip2 curl procps psmisc
          git config --system --add safe.directory '*'
          chmod 1777 /scratch
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Give the test hosts a cgroup with controllers, and a cache on ext4
        if: matrix.area == 'hosts'
        working-directory: /sys/fs/cgroup
        run: |
          mkdir job
          while read -r pid <cgroup.procs; do echo "$pid" >job/cgroup.procs; done
          sed -E 's/\w+/+&/g' cgroup.controllers >cgroup.subtree_control
          printf '%s\n' "DWFS_TEST_CGROUP=$PWD" DWFS_TEST_HOSTS_CACHE=/scratch/hosts >>"$GITHUB_ENV"
      - name: Run the long tests
        env:
          DWFS_TEST_NO_SKIPS: "1"
          TMPDIR: /scratch # on ext4, unlike the container's own files
        run: scripts/test --long -ra ${{ matrix.area }}
