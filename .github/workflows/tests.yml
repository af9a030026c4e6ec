# The default tests on every supported Python, and on 3.14 lint, the slow tests and the lowest
# declared versions of the dependencies. A skip fails a job, unless `skips` allows it
# (tests/support/skips.py). `.ci/run` also runs the tests that need root or the folder `shared`.
name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      PYTHON: python${{ matrix.python }}
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
        target: [test]
        skips: ["root,shared,oracles,unbuilt"]
        include:
          - {python: "3.14", target: oracles test-slow, skips: "root,shared,tpu,hub"}
          - {python: "3.14", target: test-lowest, skips: "root,shared,oracles"}
          - {python: "3.14", target: gpu-compile}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Find the compilation cache of this processor
        id: programs
        run: |
          folder=$(python -m tests.support.program_cache)
          echo "folder=$folder" >> "$GITHUB_OUTPUT"
          echo "key=programs-${folder##*/}-${{ strategy.job-index }}" >> "$GITHUB_OUTPUT"
      # A saved cache never changes, so each run saves a new one and starts from the latest.
      - uses: actions/cache@v4
        if: matrix.target != 'gpu-compile'
        with:
          path: ${{ steps.programs.outputs.folder }}
          key: ${{ steps.programs.outputs.key }}-${{ github.run_id }}
          restore-keys: ${{ steps.programs.outputs.key }}-
      - run: make lint
        if: matrix.target == 'test' && matrix.python == '3.14'
      - run: make ${{ matrix.target }} PYTEST_FLAGS=--allowed-skips=${{ matrix.skips }}

  dist:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - run: make dist
