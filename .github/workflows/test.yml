name: test
on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * *"

jobs:
  fast:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix: { python: ["3.11", "3.12", "3.13", "3.14"] }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "${{ matrix.python }}", cache: pip, cache-dependency-path: constraints.txt }
      - run: python dev.py test

  new-user:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.14" }
      - run: .ci/new-user

  full:
    if: github.event_name == 'schedule' || github.ref == 'refs/heads/main'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix: { python: ["3.11", "3.12", "3.13", "3.14"] }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "${{ matrix.python }}", cache: pip, cache-dependency-path: constraints.txt }
      - run: python dev.py test --slow

  lowest:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env: { UV_TORCH_BACKEND: cpu }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.11" }
      - run: python dev.py test --lowest ${{ github.event_name == 'schedule' && '--slow' || '' }}

  newest:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env: { UV_TORCH_BACKEND: cpu }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.14" }
      - run: python dev.py test --newest --slow
