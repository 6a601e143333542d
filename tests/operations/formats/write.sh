#!/usr/bin/env bash
# Writes NAME.tar.gz next to this script, with the `checkpoint-store` on the PATH. The keys in it protect nothing.
#
#   tests/operations/formats/write.sh [NAME]      NAME is the program's version by default
set -euo pipefail
archive=$(realpath "$(dirname "$0")")/${1:-$(checkpoint-store --version | cut -d ' ' -f 2)}.tar.gz
work=$(mktemp -d)
cd "$work"
export CHECKPOINT_STORE_URL=unix:$work/api.sock

checkpoint-store serve --listen "$CHECKPOINT_STORE_URL" --advertise 127.78.0.1 &
daemon=$!
trap 'kill $daemon 2>/dev/null || true; rm -rf "$work"' EXIT
checkpoint-store status --wait 60

# Only a roster that has changed is written to the store.
cp cluster.toml first-cluster.toml
checkpoint-store trainer add
checkpoint-store trainer add
checkpoint-store trainer remove 2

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

checkpoint-store retain --job finished --last 1 --best 1 --mode max --every-round
checkpoint-store run --job finished --dir finished -- sh -c \
    'for metric in 0.25 0.75 0.5 0.125; do echo $metric >finished/metric; checkpoint-store put --metric $metric finished; done'
checkpoint-store run --job failed --dir failed --max-failures 2 -- sh -c \
    'echo step >>failed/steps; checkpoint-store put failed; exit 7' || true
checkpoint-store put --job stopped file
checkpoint-store stop --job stopped

checkpoint-store backup backup
kill $daemon
wait $daemon
tar --create --gzip --owner 0 --group 0 --numeric-owner --file "$archive" \
    cluster.toml first-cluster.toml node-1.key trainer-1.toml store backup finished .finished.checkpoint-job
