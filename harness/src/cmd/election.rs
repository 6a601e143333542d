//! `harness election`: makes the aggregator fail repeatedly and measures each election.

use schema::exit::Exit;

use super::run::{random_seed, start};
use crate::cli::ElectionArgs;

pub(super) fn run(args: &ElectionArgs) -> anyhow::Result<Exit> {
    start(args.to_trial(random_seed())?, None, None, None, &args.cluster)
}
