//! `harness probe`: answers questions about a host before a run, as JSON lines on stdin and stdout. It
//! reports the host's clocks, whether the host meets a node's requirements, and which other hosts reach it.

use std::collections::BTreeSet;
use std::io::{BufRead, Write};
use std::net::SocketAddrV4;

use node::clock;
use schema::control::Message;
use serde::{Deserialize, Serialize};

use crate::host::greeting::{Greeter, Greeting};
use crate::host::info::{HostInfo, Needs};

const MAX_LINE_BYTES: u64 = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub enum Question {
    /// Requests the current clock values.
    Clocks,
    /// Asks whether the host meets these requirements. The serialized name is still `facts`, so that an
    /// outdated binary understands the question and can report its version.
    HostInfo(Needs),
    /// Asks the host to greet its peers. From the first such question on, it listens on the ports.
    Greet(Greeting),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
pub enum Answer {
    Clocks {
        /// CLOCK_MONOTONIC_RAW.
        monotonic_ns: u64,
        /// Time since 1970 in UTC.
        utc_ns: u64,
    },
    HostInfo(Box<HostInfo>),
    Greeted {
        /// The peers whose greetings have arrived, each with the port that it has reached.
        heard: BTreeSet<SocketAddrV4>,
    },
}

impl Message for Question {
    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }
}

impl Message for Answer {
    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }
}

/// Answers until the stream ends.
///
/// # Errors
/// If a stream fails, a line is not a valid question, or a port for greetings cannot be bound.
pub fn serve(mut questions: impl BufRead, mut answers: impl Write) -> std::io::Result<()> {
    let mut line = String::new();
    let mut greeter = None;
    loop {
        line.clear();
        if std::io::Read::take(&mut questions, MAX_LINE_BYTES).read_line(&mut line)? == 0 {
            return Ok(());
        }
        let answer = match serde_json::from_str(&line)? {
            Question::Clocks => {
                Answer::Clocks { monotonic_ns: clock::monotonic_ns(), utc_ns: clock::utc_ns() }
            }
            Question::HostInfo(needs) => Answer::HostInfo(Box::new(HostInfo::of(&needs))),
            Question::Greet(greeting) => {
                let greeter = match &mut greeter {
                    Some(greeter) => greeter,
                    None => greeter.insert(Greeter::bind(&greeting)?),
                };
                Answer::Greeted { heard: greeter.greet(&greeting) }
            }
        };
        serde_json::to_writer(&mut answers, &answer)?;
        answers.write_all(b"\n")?;
        answers.flush()?;
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn questions_are_answered_in_order_until_the_stream_ends() {
        let address = Ipv4Addr::LOCALHOST;
        let needs = Needs { address, ports: vec![], tcp_ports: vec![], data: None, piece: None };
        let ask = |question: &Question| serde_json::to_string(question).unwrap() + "\n";
        let text = ask(&Question::Clocks) + &ask(&Question::HostInfo(needs)) + &ask(&Question::Clocks);
        let mut answers = Vec::new();
        serve(text.as_bytes(), &mut answers).unwrap();
        let answers: Vec<Answer> = String::from_utf8(answers)
            .unwrap()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let [
            Answer::Clocks { monotonic_ns: first, .. },
            Answer::HostInfo(info),
            Answer::Clocks { monotonic_ns: last, .. },
        ] = answers.as_slice()
        else {
            panic!("{answers:?}");
        };
        assert!(first <= last);
        assert_eq!(info.version, env!("CARGO_PKG_VERSION"));
        assert!(serve(&b"hello\n"[..], Vec::new()).is_err());
    }
}
