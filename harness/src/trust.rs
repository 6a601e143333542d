//! People exchange results, so the programs, hosts and files that results name are used only with `--trust`.

use std::collections::BTreeSet;
use std::path::Path;

use common::flower::is_config_file;
use controller::store::disk::STORE;
use controller::store::resume::Earlier;
use replication::backend::Backend;
use schema::exit::Usage;
use schema::experiment::{Definition, values_of};
use schema::fault::replay;
use schema::link::{self, Topology};
use schema::plan::{Durability, Trial};
use schema::shell;

use crate::cli::run_options;

/// The options of `harness run` whose every value is a program, a host or a path.
const OUTSIDE_OPTIONS: [&str; 14] = [
    "app",
    "client",
    "cluster",
    "data",
    "host-program",
    "hosts",
    "inventory",
    "launcher",
    "out",
    "plan",
    "python",
    "resume",
    "ssh-config",
    "store",
];

/// The options with which results refer to something outside of themselves and this program.
#[derive(Debug, Default)]
pub(crate) struct References(BTreeSet<String>);

impl References {
    pub(crate) fn of_trial(trial: &Trial) -> Self {
        let mut references = Self::default();
        for (option, value) in trial.options() {
            let value = value.unwrap_or_default();
            // A plan contains its link and its topology, and its `out` is never used.
            if !["link", "topology", "out"].contains(&option) && leads_outside(option, &value, Path::new(""))
            {
                references.add(option, &value);
            }
        }

        // The options of an edited plan need not show these.
        let plan = &trial.plan;
        if let Some(system) = plan.system() {
            references.add("backend", &system.selector());
        }
        if let Some(data) = plan.job().and_then(|job| job.data.as_ref()) {
            references.add("data", &data.to_string_lossy());
        }
        for trace in plan.link.trace_files() {
            references.add("link", trace);
        }
        references
    }

    /// `given_store` is the user's own `--store`.
    pub(crate) fn of_earlier(earlier: &Earlier, given_store: Option<&Path>) -> Self {
        let mut references = Self::of_trial(&earlier.trial);
        if let Durability::Disk { dir: Some(store) } = &earlier.trial.durability
            && given_store.is_none()
            && *store != earlier.dir.join(STORE)
        {
            references.add("store", &store.to_string_lossy());
        }
        references
    }

    /// `folder` is where the experiment's relative paths start.
    pub(crate) fn of_experiment(definition: &Definition, folder: &Path) -> Self {
        let known = run_options();
        let mut references = Self::default();
        for (option, values) in definition.cells().iter().flat_map(|cell| &cell.options) {
            for value in values_of(values) {
                let is_known = known.contains(option) || link::is_key(option);
                if !is_known || leads_outside(option, &value, folder) {
                    references.add(option, &value);
                }
            }
        }

        if !references.is_empty() {
            references.0.insert(format!("in the folder {}", folder.display()));
        }
        references
    }

    fn add(&mut self, option: &str, value: &str) {
        self.0.insert(shell::line(&[format!("--{option}"), value.into()]));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns what to append to a command that reads these results.
    pub(crate) fn flag(&self) -> &'static str {
        if self.is_empty() { "" } else { " --trust" }
    }

    /// Fails if there are references, unless the user trusts the results at `origin`.
    pub(crate) fn approve(&self, origin: &Path, is_trusted: bool) -> Result<(), Usage> {
        if is_trusted || self.is_empty() {
            return Ok(());
        }

        let lines: Vec<String> = self.0.iter().map(|line| line.replace('\n', "\\n")).collect();
        Err(Usage(format!(
            "{} names programs, hosts or files:\n  {}\nTo run and use them with your rights, add --trust",
            origin.display(),
            lines.join("\n  ")
        )))
    }
}

fn leads_outside(option: &str, value: &str, folder: &Path) -> bool {
    match option {
        "availability" => value != replay::BUILT_IN,
        "backend" => Backend::named(value).is_none(),
        // The settings of a link are TOML, in which a key may have escapes.
        "link" => link::is_file(value, folder) || value.contains("trace") || value.contains(['/', '\\']),
        // A key's value becomes part of the link, where a comma or a line break starts another key.
        _ if link::is_key(option) => option.contains("trace") || value.contains([',', '\n', '\\']),
        "run-config" => is_config_file(value),
        "topology" => Topology::is_path(value),
        // It starts Python.
        "workload" => value == "flower",
        _ => OUTSIDE_OPTIONS.contains(&option),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_option_that_takes_a_path_or_a_program_needs_trust() {
        let command = Cli::command();
        for argument in command.find_subcommand("run").unwrap().get_arguments() {
            let syntax = format!("{:?}", argument.get_value_names());
            let mut words = syntax.split(|c: char| !c.is_ascii_uppercase());
            if words.any(|word| ["FILE", "DIR", "PATH", "PROGRAM", "COMMAND"].contains(&word)) {
                let option = argument.get_long().unwrap();
                assert!(leads_outside(option, "/a.toml", Path::new("")), "{option}");
            }
        }
    }
}
