//! The options of the Flower workload.

use common::flower::default_python;
use support::options::{OptionSpec, OptionTable, OptionValues, Syntax, one, optional, parse};

use crate::exit::Usage;
use crate::plan::PlacementKind;
use crate::plan::workload::flower::Flower;
use crate::units::parse_bytes;

/// Returns the settings for the `given` options.
///
/// # Errors
/// Names the option whose value is invalid.
pub fn settings(given: &OptionValues, placement: PlacementKind) -> Result<Flower, Usage> {
    let mut flower = OPTIONS.parse(given)?;
    if given.get("python").is_none() && !placement.is_remote() {
        flower.app.python = default_python();
    }
    Ok(flower)
}

/// The options of `--workload flower`.
pub static OPTIONS: OptionTable<Flower> = OptionTable {
    defaults: Flower::default,
    options: &[
        OptionSpec {
            name: "app",
            syntax: Syntax::Value("DIR"),
            about: "Folder of the Flower app on each host [default: a built-in app that trains a small CNN]",
            set: |flower, text| parse(text).map(|value| flower.app.dir = value),
            get: |flower| optional((!flower.app.is_built_in()).then(|| flower.app.dir.display())),
        },
        OptionSpec {
            name: "rounds",
            syntax: Syntax::Value("N"),
            about: "Number of rounds. An --app must train at least as many, and is stopped after them",
            set: |flower, text| parse(text).map(|value| flower.job.rounds = value),
            get: |flower| one(flower.job.rounds),
        },
        OptionSpec {
            name: "parameter-bytes",
            syntax: Syntax::Value("SIZE"),
            about: "Size to which the built-in app pads its model, such as 45MB",
            set: |flower, text| parse_bytes(text).map(|value| flower.job.parameter_bytes = value),
            get: |flower| one(flower.job.parameter_bytes),
        },
        OptionSpec {
            name: "python",
            syntax: Syntax::Value("PROGRAM"),
            about: "Python interpreter on each host, with the packages flwr and checkpoint-store. \
                    Local nodes default to the virtual environment of `harness`, if it has one",
            set: |flower, text| parse(text).map(|value| flower.app.python = value),
            get: |flower| one(flower.app.python.display()),
        },
        OptionSpec {
            name: "run-config",
            syntax: Syntax::Repeatable("KEY=VALUE|FILE"),
            about: "Override the app's run config, as with `flwr run`. Strings \
                    must be in a TOML file, which results do not record. Repeatable",
            set: |flower, text| parse(text).map(|value| flower.app.run_config.push(value)),
            get: |flower| flower.app.run_config.clone(),
        },
        OptionSpec {
            name: "metric",
            syntax: Syntax::Value("NAME"),
            about: "The app's evaluation metric to report as its accuracy, a share from 0 to 1 [default: the first \
                    with acc in its name]",
            set: |flower, text| parse(text).map(|value| flower.metric = Some(value)),
            get: |flower| optional(flower.metric.as_ref()),
        },
        OptionSpec {
            name: "target-accuracy",
            syntax: Syntax::Value("SHARE"),
            about: "Also report the time and the traffic until --metric has this value, such as 0.4",
            set: |flower, text| parse(text).map(|value| flower.job.target_accuracy = Some(value)),
            get: |flower| optional(flower.job.target_accuracy),
        },
        OptionSpec {
            name: "trainers",
            syntax: Syntax::Value("N"),
            about: "Training-only machines to run beside the nodes, which then do not train",
            set: |flower, text| parse(text).map(|value| flower.trainers = value),
            get: |flower| one(flower.trainers),
        },
    ],
};
