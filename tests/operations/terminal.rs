//! Tests that users' text reaches the terminal as plain text.

use std::fs;

use crate::hosts::Hosts;

/// Sets the window's title, clears the screen, returns to the start of the line and reverses the rest.
const HOSTILE: &str = "größe\x1b]0;x\x07\u{9b}2J\r\u{202e}";
const ESCAPED: &str = r"größe\u{1b}]0;x\u{7}\u{9b}2J\r\u{202e}";

fn assert_plain(output: &str) {
    assert!(!output.contains(['\x1b', '\x07', '\u{9b}', '\r', '\u{202e}']), "{output:?}");
}

#[test]
fn a_file_name_is_escaped_in_lines_errors_warnings_and_the_log() {
    let mut hosts = Hosts::new();
    let dir = hosts.dir(1).join("in").join(HOSTILE);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("model"), "weights").unwrap();
    hosts.ok(1, &format!("checkpoint-store cluster {}1 --out \"$(echo in/*)/cluster.toml\"", hosts.network));
    hosts.ok(1, "chmod a+r in/*/node-1.key");
    hosts.start(1, "--cluster in/*/cluster.toml");
    hosts.logs(1, "ready for jobs");
    hosts.logs(1, ESCAPED);
    assert_plain(&hosts.read(1, "serve.log"));

    hosts.ok(1, "checkpoint-store put --job j in/*/model");
    hosts.ok(1, "checkpoint-store backup \"$(echo in/*)/copy\" && rm in/*/copy/backup.json");
    for (script, code) in [
        ("checkpoint-store put --job j in", 2),
        ("checkpoint-store put --job j \"$(echo in/*)/missing\"", 2),
        ("checkpoint-store restore in/*/copy --skip-damaged", 0),
    ] {
        assert_plain(&hosts.exits(1, script, code, ESCAPED));
    }
    assert_plain(&hosts.exits(1, "checkpoint-store status in/*", 2, "unexpected argument 'in/größe"));
}
