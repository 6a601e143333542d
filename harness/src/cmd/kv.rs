//! `harness kv`: an external client that queries and administers the cluster of a key-value run.

use std::io::{self, BufRead, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use controller::workload::kv::record::{Figures, missed_rate, per_second};
use node::kv::cluster::ClusterAddress;
use node::kv::load::{ClientCommand, ClientEvent, Clients};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;
use schema::exit::{Exit, Usage, print_error};
use schema::units::{show_known_ns, show_ns};
use transport::Transport as _;
use transport::quic::QuicTransport;
use workloads::keyvalue::client::Settings;
use workloads::keyvalue::history::Log;
use workloads::keyvalue::load::Load;
use workloads::keyvalue::message::MAX_MESSAGE_BYTES;
use workloads::keyvalue::{Client, Delivery, Freshness};

use super::print;
use crate::cli::{KvArgs, KvCommand};
use crate::kv::{Action, HELP};

pub(super) fn run(args: &KvArgs) -> anyhow::Result<Exit> {
    if let Some(KvCommand::Action(action)) = &args.command {
        action.check().map_err(|error| Usage(format!("harness kv: {error}; use a shorter one")))?;
    }
    let cluster = ClusterAddress::read(&args.cluster)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(async {
        let mut session = Session::open(args, cluster).await?;
        let exit = match &args.command {
            None => prompt(&mut session).await,
            Some(KvCommand::Load { clients }) => load(&mut session, *clients).await,
            Some(KvCommand::Action(action)) => {
                print(session.perform(action).await?.as_bytes())?;
                Ok(Exit::Success)
            }
        };
        session.transport.close().await;
        exit
    })
}

/// A connection to the key-value cluster that the `--cluster` file describes.
struct Session<'a> {
    args: &'a KvArgs,
    cluster: ClusterAddress,
    transport: Arc<QuicTransport>,
    client: Client,
}

impl<'a> Session<'a> {
    async fn open(args: &'a KvArgs, cluster: ClusterAddress) -> anyhow::Result<Self> {
        let transport = cluster.reach().await?;
        let settings = Settings {
            attempt_timeout: Duration::from_secs(2),
            timeout: args.timeout,
            freshness: Freshness::Index,
            delivery: Delivery::ExactlyOnce,
        };
        let client = Client::new(transport.clone(), cluster.ids(), 0, settings);
        Ok(Self { args, cluster, transport, client })
    }

    async fn perform(&mut self, action: &Action) -> anyhow::Result<String> {
        action.perform(&mut self.client, &self.cluster.ids()).await
    }

    /// Reconnects if the membership in the cluster file has changed.
    async fn follow(&mut self) -> anyhow::Result<()> {
        let Ok(now) = ClusterAddress::read(&self.args.cluster) else { return Ok(()) };
        if now.ids() != self.cluster.ids() {
            let before = std::mem::replace(self, Self::open(self.args, now).await?);
            before.transport.close().await;
        }
        Ok(())
    }
}

enum Input {
    /// A terminal, with line editing and history.
    Person(Box<DefaultEditor>),
    /// A pipe or file, with one command per line.
    Program,
}

impl Input {
    /// Returns the next line, or `None` at the end of the input.
    fn next(&mut self) -> anyhow::Result<Option<String>> {
        let failed = "cannot read the commands";
        match self {
            Self::Person(editor) => loop {
                match editor.readline("kv> ") {
                    Ok(line) => {
                        editor.add_history_entry(&line).context(failed)?;
                        return Ok(Some(line));
                    }
                    // Ctrl-C discards the line being typed and shows a new prompt.
                    Err(ReadlineError::Interrupted) => {}
                    Err(ReadlineError::Eof) => return Ok(None),
                    Err(error) => return Err(error).context(failed),
                }
            },
            Self::Program => next_line(io::stdin().lock()).context(failed),
        }
    }
}

/// Reads one line, with a length limit so that unterminated input cannot exhaust memory.
fn next_line(from: impl BufRead) -> io::Result<Option<String>> {
    let mut line = String::new();
    let read = from.take(MAX_MESSAGE_BYTES).read_line(&mut line)?;
    if read as u64 == MAX_MESSAGE_BYTES {
        return Err(io::Error::other("the line exceeds the maximum command length"));
    }
    Ok((read > 0).then_some(line))
}

/// Runs commands until the input ends. A failed command sets the exit code only in non-interactive use.
async fn prompt(session: &mut Session<'_>) -> anyhow::Result<Exit> {
    let person = io::stdin().is_terminal();
    let mut input = Input::Program;
    if person {
        print(format!("{HELP}\n").as_bytes())?;
        input = Input::Person(Box::new(DefaultEditor::new().context("cannot use the terminal")?));
    }
    let mut exit = Exit::Success;
    while let Some(line) = tokio::task::block_in_place(|| input.next())? {
        match perform(session, &line).await {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) => {
                print_error(&error);
                exit = if person { Exit::Success } else { Exit::Failed };
            }
        }
    }
    Ok(exit)
}

/// Runs the command in `line`. Returns `false` if it was `quit`.
async fn perform(session: &mut Session<'_>, line: &str) -> anyhow::Result<bool> {
    match Action::parse(line).map_err(anyhow::Error::msg)? {
        None => Ok(true),
        Some(Action::Quit) => Ok(false),
        Some(action) => {
            action.check()?;
            session.follow().await?;
            print(session.perform(&action).await?.as_bytes())?;
            Ok(true)
        }
    }
}

/// Runs the cluster's configured load test from this host. `clients` overrides the number of clients.
async fn load(session: &mut Session<'_>, clients: Option<u32>) -> anyhow::Result<Exit> {
    let configuration = session.client.configuration().await?;
    let configured: Load =
        serde_json::from_str(&configuration).context("cannot parse the cluster's load configuration")?;
    let load = Load { clients: clients.unwrap_or(configured.clients), ..configured };
    anyhow::ensure!(
        load.clients > 0,
        "the cluster is configured with 0 clients; set a number with --clients"
    );
    let log = Log::default();
    let mut clients = Clients::of_nodes(load, session.cluster.clone(), log.clone(), None)?;
    let mut begin_ns = 0;
    let mut missed = 0;
    loop {
        let next = match clients.thread.events.recv().await.context("the clients exited unexpectedly")? {
            ClientEvent::Connected => ClientCommand::Fill,
            ClientEvent::Filled => ClientCommand::Load,
            ClientEvent::Ended { not_begun } => {
                missed = not_begun;
                ClientCommand::Verify(session.cluster.ids())
            }
            ClientEvent::Begins { at_ns } => {
                begin_ns = at_ns;
                continue;
            }
            ClientEvent::Failed { reason } => anyhow::bail!(reason),
            ClientEvent::Verified(_) => {
                let figures = Figures::of(&log.take(), begin_ns);
                let latency = figures.latency;
                let rate = per_second(latency.count, figures.load_ns);
                let rate = rate.map_or_else(|| "-".into(), |rate| rate.to_string());
                let text = format!(
                    "{} operations by {} clients in {}: {} per second, p50 {}, p99 {}, {} failed, {} unknown\n",
                    figures.operations,
                    load.clients,
                    show_ns(figures.load_ns),
                    rate,
                    show_known_ns(latency.p50_ns),
                    show_known_ns(latency.p99_ns),
                    figures.failed,
                    figures.unknown
                );
                let missed = missed_rate(figures.operations, missed);
                print(
                    (text + &missed.map_or_else(String::new, |missed| format!("rate {missed}\n"))).as_bytes(),
                )?;
                return Ok(Exit::Success);
            }
        };
        let _ = clients.commands.send(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_line_is_rejected() {
        assert_eq!(next_line(&b"get a\nget b\n"[..]).unwrap().as_deref(), Some("get a\n"));
        assert_eq!(next_line(io::empty()).unwrap(), None);
        assert!(next_line(io::BufReader::new(io::repeat(b'x'))).is_err());
    }
}
