//! Drives pages in a headless Chromium (Debian package chromium, installed in CI).

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Instant;

use serde_json::{Value, json};

use crate::leaderboard::{Process, TIMEOUT};

/// A page in a headless browser, driven over the browser's pipe (the DevTools protocol).
pub(crate) struct Browser {
    _process: Process,
    orders: ChildStdin,
    /// Incoming messages. A channel allows a timeout, so that a silent browser cannot hang a test.
    answers: mpsc::Receiver<Value>,
    session: Option<String>,
    asked: u64,
}

impl Browser {
    pub(crate) fn open(address: &str, dir: &Path) -> Self {
        crate::require("chromium");
        // Chromium reads commands from descriptor 3 and answers on descriptor 4.
        let script = "exec chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run \
            --remote-debugging-pipe --user-data-dir=\"$0\" 3<&0 4>&1 </dev/null >/dev/null 2>&1";
        let mut process = Command::new("sh")
            .args(["-c", script])
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let orders = process.stdin.take().unwrap();
        let answers = process.stdout.take().unwrap();
        let answers = read_messages(answers);
        let mut browser = Self { _process: Process(process), orders, answers, session: None, asked: 0 };
        let target = browser.ask("Target.createTarget", json!({ "url": address }))["targetId"].clone();
        let session = browser.ask("Target.attachToTarget", json!({ "targetId": target, "flatten": true }));
        browser.session = session["sessionId"].as_str().map(str::to_owned);
        browser
    }

    fn ask(&mut self, method: &str, parameters: Value) -> Value {
        self.asked += 1;
        let mut order = json!({ "id": self.asked, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            order["sessionId"] = session.as_str().into();
        }
        self.orders.write_all(format!("{order}\0").as_bytes()).unwrap();
        let until = Instant::now() + TIMEOUT;
        loop {
            let told = self.answers.recv_timeout(until.saturating_duration_since(Instant::now()));
            let told = told.unwrap_or_else(|error| panic!("the browser does not answer {method}: {error}"));
            // Wait for the response with this request's id. This skips browser events, which have no id.
            if told["id"] == self.asked {
                assert!(told["error"].is_null(), "{method}: {told}");
                return told["result"].clone();
            }
        }
    }

    pub(crate) fn evaluate(&mut self, script: &str) -> Value {
        let parameters = json!({ "expression": script, "returnByValue": true });
        self.ask("Runtime.evaluate", parameters)["result"]["value"].clone()
    }
}

/// Reads NUL-terminated messages until the end of the stream.
fn read_messages(from: ChildStdout) -> mpsc::Receiver<Value> {
    let (tell, messages) = mpsc::channel();
    std::thread::spawn(move || {
        for message in BufReader::new(from).split(0).map_while(Result::ok) {
            let Ok(message) = serde_json::from_slice(&message) else { return };
            if tell.send(message).is_err() {
                return;
            }
        }
    });
    messages
}
