#!/bin/sh
# Writes POOL_TOKEN to the file runs/token, and then runs its arguments as a command.
# A mounted secret cannot be the token file: it belongs to root, and plesio refuses a token that other users can read.
set -eu
if [ -n "${POOL_TOKEN:-}" ]; then
  mkdir -p runs
  file=$(mktemp runs/token.XXXXXX)
  printf '%s\n' "$POOL_TOKEN" > "$file"
  mv "$file" runs/token
  unset POOL_TOKEN
fi
exec "$@"
