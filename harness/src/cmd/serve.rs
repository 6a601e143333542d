//! `harness serve`: runs the same daemon as `checkpoint-store serve`, but also accepts the store options of
//! `harness run`.

use checkpoint_store::BadInput;

use schema::exit::{Exit, Usage};

use crate::cli::{ClusterArgs, ServeArgs};

/// Maps the daemon's bad-input error to this program's exit code for bad input.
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
