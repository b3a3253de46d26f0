# These jobs have not run yet. `make windows-test` runs the same tests under Wine.
name: Platforms

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  development:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install -c requirements.lock . -r tests/platforms/requirements.txt
      - run: rm -r wheelsched # The tests must import the installed package.
      - run: python -m pytest -c tests/platforms/standalone.ini tests/platforms
