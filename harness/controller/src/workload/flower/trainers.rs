//! Runs the training-only machines of `--trainers`. Each is an ordinary `serve --trainer` process. With
//! `--placement netns`, they share the clients' namespace, so only the nodes' links are shaped.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use checkpoint_store::cluster::{TrainerFile, Trainers};
use node::process::dependent_command;
use node::workload::flower::{app_in, directory_of};
use schema::plan::workload::flower::Flower;
use tokio::process::Child;

use crate::run::Controller;

/// Starts the trainers, with their files in `scratch`. Dropping the result kills them.
pub(super) fn start(run: &Controller, flower: &Flower, scratch: &Path) -> anyhow::Result<Vec<Child>> {
    let plan = &run.trial.plan;

    let start = |number| {
        let name = format!("trainer-{number}");
        let home = scratch.join(&name);
        fs::create_dir(&home)?;
        let app = app_in(&home, flower, false)?;
        let file = home.join("trainer.toml");
        let identity = run.identity(Trainers::node(number))?.decode()?;
        let directory = directory_of(plan, &identity.public_keys)?;
        TrainerFile { number, private_key: identity.private_key, directory }.write(&file, false)?;
        let log = File::create(run.recorder.node_log(Trainers::node(number)))?;
        let mut command = dependent_command(&std::env::current_exe()?, run.placement.clients_network()?);
        command
            .arg0(super::DAEMON_NAME)
            .args(["serve", "--flower"])
            .arg(&app.dir)
            .arg("--python")
            .arg(&flower.app.python)
            .arg("--trainer")
            .arg(file);
        command.env("TMPDIR", scratch).env("OMP_NUM_THREADS", super::threads());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        command.spawn().with_context(|| format!("cannot start {name}"))
    };
    (1..=flower.trainers).map(start).collect()
}
