//! `harness serve`: the daemon of `checkpoint-store`, with the benchmark's options for the store.

use checkpoint_store::BadInput;

use schema::exit::{Exit, Usage};

use crate::cli::{ClusterArgs, ServeArgs};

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
    exit(args.daemon.run(|daemon| Ok(args.configure(daemon)?)))
}
