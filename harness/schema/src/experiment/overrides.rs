//! Changes that the command line makes to a definition.

use toml::Value;

use super::definition::Definition;
use super::setting::{Store, show_value};
use crate::exit::Usage;

impl Definition {
    /// Gives `option` these values in every setting. Values of `backend` replace the stores instead, whose
    /// names would otherwise be wrong.
    pub fn set(&mut self, option: &str, values: Vec<Value>) {
        self.overrides.remove(option);
        for setting in &mut self.settings {
            setting.stop_varying(option);
        }

        if option == "backend" {
            self.replace_stores(&values);
        } else if let [value] = &values[..] {
            self.overrides.insert(option.into(), value.clone());
        } else {
            for setting in &mut self.settings {
                setting.vary.insert(option.into(), values.clone());
            }
        }

        // Its sentences describe the job as it was.
        self.headline = None;
    }

    /// Gives every setting this number of repetitions.
    pub fn set_repetitions(&mut self, repetitions: u64) {
        self.repetitions = repetitions;
        for setting in &mut self.settings {
            setting.repetitions = None;
        }
    }

    fn replace_stores(&mut self, backends: &[Value]) {
        self.stores.retain(|store| store.baseline);
        self.stores.extend(backends.iter().map(|backend| Store::of_backend(&show_value(backend))));

        for setting in &mut self.settings {
            setting.stores.clear();
        }
    }

    /// Keeps only the settings in `names`, whose case is ignored.
    ///
    /// # Errors
    /// Fails if a name is unknown.
    pub fn select(&mut self, names: &[String]) -> Result<(), Usage> {
        let known: Vec<&str> = self.settings.iter().map(|setting| setting.name.as_str()).collect();
        for name in names {
            if !known.iter().any(|known| known.eq_ignore_ascii_case(name)) {
                return Err(Usage::option(
                    "--only",
                    name,
                    "unknown setting",
                    format!("use one of {known:?}"),
                ));
            }
        }

        let is_named = |setting: &str| names.iter().any(|name| setting.eq_ignore_ascii_case(name));
        self.settings.retain(|setting| is_named(&setting.name));
        if self.check_headline().is_err() {
            self.headline = None;
        }
        Ok(())
    }
}
