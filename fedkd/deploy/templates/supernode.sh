#!/usr/bin/env bash
# This client's node, in the foreground. `fedkd deploy up` runs this in the background.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
. ./environment.sh
[ -n "${FEDKD_CHECKED:-}" ] || fedkd deploy check .
exec fedkd deploy serve "$PWD"
