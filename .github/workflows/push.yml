name: push
on:
  push:
  pull_request:
permissions:
  contents: read
concurrency:
  # Each commit of main is checked. Elsewhere a push replaces the one before.
  group: push-${{ github.ref == 'refs/heads/main' && github.sha || github.ref }}
  cancel-in-progress: true
jobs:
  check:
    name: ${{ matrix.job }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        job: [lint, unit, system, bats]
    steps:
      - uses: actions/checkout@v4
        with:
          # The check of the public items reads the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          command: .ci/run ${{ matrix.job }}
          cache: ${{ matrix.job }}
