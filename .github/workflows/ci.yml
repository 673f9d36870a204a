name: CI

on:
  push:
    branches: [main, "release/**"]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: python:3.14-bookworm # .ci/install takes Debian's packages
      options: --init --tmpfs /dev/shm:exec,size=2g
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat reads the released commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3 # for Python 3.15
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  # The release check runs on the branch of a release before it gets its tag, and on the tag. Every night and on request,
  # the night check runs too. Each part is a job of its own.
  parts:
    if: github.event_name != 'pull_request' && (github.event_name != 'push' || github.ref != 'refs/heads/main')
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      matrix: ${{ steps.list.outputs.matrix }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        shell: python
        env:
          LEVELS: ${{ github.event_name == 'push' && 'release' || 'release night' }}
          PYTHONPATH: .
        run: |
          import json, os
          from tests.support.levels import LEVELS
          jobs = [{"level": level, "part": part} for level in os.environ["LEVELS"].split() for part in LEVELS[level].parts]
          with open(os.environ["GITHUB_OUTPUT"], "a") as output:
              print("matrix=" + json.dumps({"include": jobs}), file=output)

  part:
    name: ${{ matrix.level }} / ${{ matrix.part }}
    needs: parts
    strategy:
      fail-fast: false
      matrix: ${{ fromJSON(needs.parts.outputs.matrix) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.level == 'night' && 360 || 60 }}
    container:
      image: python:3.14-bookworm
      # The tests create network namespaces and mount file systems.
      options: --privileged --init --tmpfs /dev/shm:exec,size=2g
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/install base
      - run: make "$LEVEL-check" PARTS="$PART"
        env:
          LEVEL: ${{ matrix.level }}
          PART: ${{ matrix.part }}

  # A job of one part knows nothing of the others. This job says whether the commit has passed them all.
  all-parts:
    needs: [test, parts, part]
    if: always() && needs.parts.result != 'skipped'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - run: test "$RESULTS" = "success success"
        env:
          RESULTS: ${{ needs.test.result }} ${{ needs.part.result }}

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Build the sdist, and the wheel from it
        run: |
          python -m pip install build
          python -m build
      - name: Check the installed wheel outside the checkout
        run: |
          python -m pip install dist/*.whl
          cd "$RUNNER_TEMP"
          python -P "$GITHUB_WORKSPACE/tests/support/compiled.py"
          epaxos demo --seconds 2
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # The three jobs below have not run yet. Once they have, update the table of docs/reference/platforms.md.
  laptop:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python -m pip install . pytest
      - name: Test the installed package, not the checkout
        working-directory: tests/e2e/platforms
        run: python -m pytest --noconftest -o pythonpath= laptop.py

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make test && .venv/bin/python -P tests/support/compiled.py

  wheels:
    if: github.event_name != 'pull_request'
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: pipx run --spec 'cibuildwheel>=4.4,<5' cibuildwheel --output-dir wheelhouse
      - name: Build the wheel for all other platforms
        if: matrix.os == 'ubuntu-24.04'
        run: EPAXOS_PURE=1 pipx run build --wheel --outdir wheelhouse
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ matrix.os }}
          path: wheelhouse/
          if-no-files-found: error
