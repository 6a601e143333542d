#!/usr/bin/env bash
# chitchat 0.13.0: a transport outside the crate cannot turn a message into bytes.
#
# Guess from the documentation: `Transport`, `Socket` and `Serializable` are public, so a custom socket serializes the
# message that it is given, as it does with 0.11.2.
# Seen: the socket is given a `ChitchatEnvelope`. Neither it nor the `ChitchatMessage` inside implements `Serializable`
# (error E0277), so the same function compiles with 0.11.2 and not with 0.13.0.
# Where it matters: gossip over anything but chitchat's own plain UDP, such as authenticated QUIC, has to stay on 0.11.
#
# Needs Cargo with Rust 1.85 or newer, and a C compiler.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"

# Prints the error codes of a function that serializes type $2 of version $1.
errors() {
    printf '[package]\nname = "seen"\nedition = "2024"\n\n[dependencies]\nchitchat = "=%s"\n' "$1" >"$dir/Cargo.toml"
    cat >"$dir/src/lib.rs" <<RUST
pub fn bytes(message: &chitchat::$2) -> Vec<u8> {
    chitchat::Serializable::serialize_to_vec(message)
}
RUST
    cargo check --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" >"$dir/log" 2>&1 && echo none ||
        grep -o -m 1 'E0[0-9]*' "$dir/log"
}

old=$(errors 0.11.2 ChitchatMessage)
message=$(errors 0.13.0 ChitchatMessage)
envelope=$(errors 0.13.0 ChitchatEnvelope)
echo "errors with chitchat 0.11.2: $old; with 0.13.0: $message for the message, $envelope for the envelope"
[ "$old $message $envelope" = "none E0277 E0277" ] || { echo "this is no longer so"; exit 1; }
