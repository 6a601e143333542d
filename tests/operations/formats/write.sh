#!/usr/bin/env bash
# Writes VERSION.tar.gz next to this script, with the `checkpoint-store` on the PATH. The key in it protects nothing.
set -euo pipefail
archive=$(realpath "$(dirname "$0")")/$(checkpoint-store --version | cut -d ' ' -f 2).tar.gz
work=$(mktemp -d)
cd "$work"
export CHECKPOINT_STORE_URL=unix:$work/api.sock

checkpoint-store serve --listen "$CHECKPOINT_STORE_URL" --advertise 127.78.0.1 &
daemon=$!
trap 'kill $daemon 2>/dev/null || true; rm -rf "$work"' EXIT
checkpoint-store status --wait 60

for content in first second; do
    echo $content >file
    checkpoint-store put --job file file
done
checkpoint-store pin --job file 1

# The model is large enough to be stored in chunks.
mkdir -p folder/state
head --bytes 600000 <(yes weights) >folder/model
echo 7 >folder/state/step
checkpoint-store put --job folder folder

checkpoint-store backup backup
kill $daemon
wait $daemon
tar --create --gzip --owner 0 --group 0 --numeric-owner --file "$archive" cluster.toml node-1.key store backup
