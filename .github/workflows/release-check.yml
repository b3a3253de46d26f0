# This workflow has not run yet. It runs each part of `make release-check` on a machine of its own.
name: Release check

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-latest
    outputs:
      matrix: ${{ steps.list.outputs.matrix }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: |
          matrix=$(.ci/release-check --matrix)
          echo "matrix=$matrix" >>"$GITHUB_OUTPUT"

  check:
    needs: parts
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.parts.outputs.matrix) }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm
      options: --privileged --init # The tests create network namespaces and mount file systems.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests run earlier releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.packages != ''
        run: apt-get update && apt-get install -y --no-install-recommends ${{ matrix.packages }}
      # A recorded pass would skip the part until the next version. Many parts draw new seeds or install the latest packages.
      - run: .ci/run make release-check FORCE=1 PARTS=${{ matrix.part }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.part }}
          path: build/release-check
