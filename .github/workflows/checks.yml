# Calls the stages of .ci/run: "change" for each change, "release" too for a tag or on request,
# and "weekly" on Mondays.
name: checks

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stage: >-
          ${{ fromJSON(github.event_name == 'schedule' && '["weekly"]'
          || (github.ref_type == 'tag' || github.event_name == 'workflow_dispatch')
          && '["change", "release"]' || '["change"]') }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          enable-cache: false
      - name: Install micromamba, with which .ci/run gets SeaweedFS and other Pythons
        uses: mamba-org/setup-micromamba@v2
      - name: Install what needs root
        run: sudo apt-get update && sudo apt-get install -y iproute2 openssh-server
      - run: bash .ci/run ${{ matrix.stage }}
