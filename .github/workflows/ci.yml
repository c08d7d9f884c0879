name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # .ci/run installs Debian 12 packages.
      image: node:26-bookworm
      # The tests start daemons, which init must reap, and create network namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      # The runner's user owns the checkout, and the tests run git as root.
      - run: git config --system --add safe.directory '*'
      # Without it, .ci/run omits the newest and oldest PostgreSQL and the Helm chart.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Check that the unprivileged test user can run micromamba
        run: runuser -u nobody -- micromamba --version
      # Some tests run as nobody, who cannot write to the root prefix that the action exports.
      - run: env -u MAMBA_ROOT_PREFIX .ci/run
