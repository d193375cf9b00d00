#!/usr/bin/env bash
# Run the server in the foreground. `fedkd deploy up` runs this script in the background.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
. ./environment.sh
mkdir -p state work
[ -n "${FEDKD_CHECKED:-}" ] || fedkd deploy check .
. ./state/settings.sh # Generated from server.toml.
here=$PWD
# Python can import from the working directory, so use one that contains only results.
cd work
# The executor handles submitted runs with the installed code and exits with the SuperLink.
fedkd deploy serve "$here" &
# Flower's SuperLink, restricted to the keys in nodes/ and the control token.
exec python3 -P -m fedkd.deploy.superlink "$here/control.token" "$here/nodes" \
  --isolation process --superexec-auth-secret-file "$here/executor.secret" \
  --host "$bind" --port "$port" \
  --ssl-ca-certfile "$here/ca.crt" --ssl-certfile "$here/server.crt" \
  --ssl-keyfile "$here/server.key" \
  --enable-supernode-auth \
  --database "$here/state/superlink.db" \
  --disable-runtime-dependency-installation
