# A job may take six hours, so each step of .ci/full has its own. The last job joins their records.
name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        shell: bash
        run: .ci/full --list | jq --raw-input --null-input --raw-output '"steps=\([inputs])"' >>"$GITHUB_OUTPUT"

  step:
    name: ${{ matrix.step }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 270
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          command: .ci/full ${{ matrix.step }}
          cache: bats
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: results-${{ matrix.step }}
          path: ${{ runner.temp }}/results

  record:
    needs: step
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: results-*
          path: ${{ runner.temp }}/results
      - shell: bash
        env:
          RESULTS: ${{ runner.temp }}/results
        run: |
          cat "$RESULTS"/results-*/record.tsv >"$RESULTS/record.tsv"
          .ci/full --status | tee "$GITHUB_STEP_SUMMARY"
