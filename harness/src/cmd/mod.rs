//! One file per subcommand, and `terminal` for the tables that they print.

mod agent;
mod check;
mod compare;
mod data;
mod doctor;
mod election;
mod experiment;
mod install;
mod kv;
mod leaderboard;
mod node;
mod report;
mod run;
mod terminal;

use clap::CommandFactory as _;
use controller::host::probe;
use schema::exit::Exit;

use crate::cli::{Cli, Command, LeaderboardCommand};

/// Runs the selected subcommand.
///
/// # Errors
/// Returns the subcommand's error. [`schema::exit::code_of`] distinguishes bad input from failure.
pub(crate) fn run(cli: Cli) -> anyhow::Result<Exit> {
    match cli.command {
        Command::Run(args) | Command::Simulate(args) => run::run(&args),
        Command::Experiment { command } => experiment::run(&command),
        Command::Compare(args) => compare::run(&args),
        Command::Install { systems } => install::run(&systems),
        Command::Check { system } => check::run(&system),
        Command::Election(args) => election::run(&args),
        Command::Node => node::run(),
        Command::Agent => agent::run(),
        Command::Doctor(args) => doctor::run(&args),
        Command::Probe => {
            probe::serve(std::io::stdin().lock(), std::io::stdout().lock())?;
            Ok(Exit::Success)
        }
        Command::Report(args) => report::run(&args),
        Command::Kv(args) => kv::run(&args),
        Command::Leaderboard { command: LeaderboardCommand::Serve(args) } => leaderboard::serve(*args),
        Command::Data { command } => data::run(&command),
        Command::Docs { page } => print(page.text().as_bytes()).map(|()| Exit::Success),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), schema::shell::program(), &mut script);
            print(&script)?;
            Ok(Exit::Success)
        }
    }
}

/// Writes to standard output, ignoring a broken pipe.
fn print(bytes: &[u8]) -> anyhow::Result<()> {
    use std::io::Write as _;
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}
