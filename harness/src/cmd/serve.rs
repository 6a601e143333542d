//! `harness serve`: the daemon of `checkpoint-store`, with the benchmark's options for the store, and optionally a Flower app.

use checkpoint_store::BadInput;
use runner::workload::flower::service::Service;
use schema::exit::{Exit, Usage};

use super::print;
use crate::cli::{ClusterArgs, ServeArgs};
use crate::preflight;

/// Gives the daemon's bad input this program's exit code.
fn exit(outcome: anyhow::Result<()>) -> anyhow::Result<Exit> {
    outcome.map(|()| Exit::Success).map_err(|error| match error.downcast() {
        Ok(BadInput(message)) => Usage(message).into(),
        Err(error) => error,
    })
}

pub(super) fn write_cluster(args: &ClusterArgs) -> anyhow::Result<Exit> {
    exit(args.run("harness"))
}

pub(super) fn serve(args: &ServeArgs) -> anyhow::Result<Exit> {
    exit(run(args))
}

fn run(args: &ServeArgs) -> anyhow::Result<()> {
    let mut prepared = args.daemon.prepare()?;
    args.configure(&mut prepared.daemon)?;
    let Some(app) = args.app()? else { return prepared.run(async |_| std::future::pending().await) };
    preflight::check_flower(&app, "--flower")?;
    let service = Service::beside(&prepared.daemon, app)?;
    print(
        format!(
            "SuperNodes of this host: flower-supernode --insecure --superlink {}\n",
            service.fleet_address()
        )
        .as_bytes(),
    )?;
    prepared.run(async |daemon| service.run_beside(daemon).await)?;
    service.outcome()
}
