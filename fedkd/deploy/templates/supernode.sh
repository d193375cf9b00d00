#!/usr/bin/env bash
# Run the client in the foreground. `fedkd deploy up` runs this script in the background.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
. ./environment.sh
[ -n "${FEDKD_CHECKED:-}" ] || fedkd deploy check .
exec fedkd deploy serve "$PWD"
