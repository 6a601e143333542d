//! Builds the Flower job from the options.

use std::path::PathBuf;

use clap::Args;
use common::flower::MAX_TRAINERS;
use schema::exit::Usage;
use schema::plan::workload::flower::{Flower, FlowerApp, HTTP_PORT};
use workloads::federated::model::ENCODED_BYTES;

use super::WorkloadArg;
use crate::cli::RunArgs;

/// Options of the workload `flower`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct FlowerArgs {
    /// Folder of the Flower app to run with --workload flower. The app must train for at least --rounds
    /// rounds. With remote hosts, a path on each host [default: a built-in app that trains a small CIFAR-10
    /// CNN and pads the model to the size --parameter-bytes].
    #[arg(long, value_name = "APP_DIR", help_heading = "Flower")]
    pub app: Option<PathBuf>,
    /// Python interpreter on each host, with the packages flwr and checkpoint-store installed [default:
    /// python3].
    #[arg(long, value_name = "PROGRAM", help_heading = "Flower")]
    pub python: Option<PathBuf>,
    /// Override the app's run config, as with `flwr run`, for example "local-epochs=10". Repeatable.
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Flower")]
    pub run_config: Vec<String>,
    /// Run this many training-only machines beside the nodes, which then do not train.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MAX_TRAINERS as i64), help_heading = "Flower")]
    pub trainers: Option<u32>,
}

impl FlowerArgs {
    /// Rejects Flower options if the workload is not Flower.
    pub(super) fn check_use(&self, kind: WorkloadArg) -> Result<(), Usage> {
        let Self { app, python, run_config, trainers } = self;
        let given = [
            ("--app", app.as_ref().map(|dir| dir.display().to_string())),
            ("--python", python.as_ref().map(|program| program.display().to_string())),
            ("--run-config", run_config.first().cloned()),
            ("--trainers", trainers.map(|count| count.to_string())),
        ];
        match given.into_iter().find_map(|(option, value)| Some((option, value?))) {
            Some((option, value)) if kind != WorkloadArg::Flower => {
                let problem = "only applies to the Flower workload";
                Err(Usage::option(option, value, problem, "leave it out, or use --workload flower"))
            }
            _ => Ok(()),
        }
    }
}

impl RunArgs {
    pub(super) fn flower(&self, seed: u64) -> Result<Flower, Usage> {
        let FlowerArgs { app, python, run_config, trainers } = self.workload.flower.clone();
        // Make the interpreter's path absolute, but keep a bare name such as `python3`, so that each host
        // looks it up on its own PATH.
        let python = match python {
            Some(path) if path.components().count() > 1 => std::path::absolute(&path)
                .map_err(|error| Usage::option("--python", path.display(), error, "name a program"))?,
            name => name.unwrap_or_else(|| "python3".into()),
        };
        let mut app = FlowerApp { dir: app.unwrap_or_default(), python, run_config };
        let bytes = self.effective_parameter_bytes();
        if app.is_built_in() {
            let Some(more) = bytes.checked_sub(ENCODED_BYTES as u64) else {
                let problem = format!("the built-in app trains a model of {ENCODED_BYTES} bytes");
                return Err(Usage::option(
                    "--parameter-bytes",
                    bytes,
                    problem,
                    "use at least that, or --app",
                ));
            };
            app.run_config.insert(0, format!("num-server-rounds={} parameter-bytes={more}", self.rounds));
        }
        let (job, trainers) = (Flower::job(self.rounds, bytes, seed), trainers.unwrap_or(0));
        Ok(Flower { job, http_port: HTTP_PORT, app, trainers })
    }
}
