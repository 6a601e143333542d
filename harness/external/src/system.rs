//! The description of an external system: its `store.toml`, and where its adapter and programs are.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use replication::config::{CommonOptions, Compression};
use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};

/// What precedes the folder of a system in `--backend`.
pub const PREFIX: &str = "external:";
/// The version of the adapter protocol.
pub(crate) const PROTOCOL: u32 = 1;
const MANIFEST: &str = "store.toml";

/// The systems whose adapters are part of this program: name, `store.toml` and `adapter.py`.
macro_rules! built_in {
    ($($name:literal),*) => {
        /// The names of the systems whose adapters are part of this program.
        pub const BUILT_IN: &[&str] = &[$($name),*];
        const FILES: &[(&str, &str)] = &[$((
            include_str!(concat!("../entrants/", $name, "/store.toml")),
            include_str!(concat!("../entrants/", $name, "/adapter.py")),
        )),*];
    };
}
built_in!("etcd", "nats", "valkey", "garage", "pysyncobj", "daemon");
const SHARED_MODULE: &str = include_str!("../entrants/protocol.py");

const INSTALLER: &str = include_str!("../entrants/install.sh");

/// Returns the folder that has a subfolder for each installed system.
fn installations() -> PathBuf {
    env::var_os("HARNESS_ENTRANTS").map_or_else(|| "target/entrants".into(), PathBuf::from)
}

/// Returns the command that installs the programs of the built-in systems `names`. `daemon` is the absolute path of
/// `checkpoint-store`, if there is one. The command exits with 2 if this machine lacks a requirement.
#[must_use]
pub fn installer(names: &[&str], daemon: Option<&Path>) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", INSTALLER, "install"]);
    command.arg(installations()).arg(daemon.unwrap_or(Path::new(""))).args(names);
    command
}

/// A system cannot be used. The message ends with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SystemError {
    /// `store.toml` is missing or invalid.
    #[error("{}: {problem}; see `harness docs add-a-system`", file.display())]
    Manifest { file: PathBuf, problem: String },
    /// The servers of a built-in system are not installed.
    #[error("{name} is not installed in {}, or this user cannot read it; run `harness install {name}`, or set HARNESS_ENTRANTS to the folder of an earlier installation", dir.display())]
    NotInstalled { name: String, dir: PathBuf },
    /// A program that `store.toml` names is missing.
    #[error("the program {0} was not found; install it, or add its folder to PATH")]
    MissingProgram(String),
}

/// How many nodes can fail at once without harm to checkpoints or availability.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected \"minority\" or a number of nodes")]
pub enum Tolerance {
    Nodes(u32),
    Share(Share),
}

/// A part of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Share {
    Minority,
}

impl Default for Tolerance {
    fn default() -> Self {
        Self::Nodes(0)
    }
}

impl Tolerance {
    /// Returns the number of tolerated failures in a cluster of `nodes`.
    fn of(self, nodes: usize) -> usize {
        match self {
            Self::Nodes(count) => (count as usize).min(nodes.saturating_sub(1)),
            Self::Share(Share::Minority) => nodes.saturating_sub(1) / 2,
        }
    }
}

/// The guarantees that a system declares. docs/ADD-A-SYSTEM.md defines them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Declared {
    pub tolerates: Tolerance,
    /// The most nodes that keep a copy. `tolerates` refers to these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_replicas: Option<NonZeroUsize>,
    pub failover: bool,
    pub fencing: bool,
    pub partition_safe: bool,
    pub durable: bool,
}

impl Declared {
    /// Returns how many of a cluster's `nodes` keep a copy.
    #[must_use]
    pub fn replicas(self, nodes: usize) -> usize {
        self.max_replicas.map_or(nodes, |max| nodes.min(max.get()))
    }

    /// Returns how many of a cluster's `nodes` can fail, whichever they are.
    #[must_use]
    pub fn tolerated_losses(self, nodes: usize) -> usize {
        self.tolerates.of(self.replicas(nodes))
    }
}

/// When a system compresses checkpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Compresses {
    #[default]
    Never,
    /// As the run asks.
    Optional,
    Always,
}

/// The content of `store.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    protocol: u32,
    name: String,
    about: String,
    pub(crate) command: Vec<String>,
    #[serde(default)]
    programs: Vec<String>,
    /// The built-in system whose installed programs the adapter uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    installation: Option<String>,
    #[serde(default)]
    pub(crate) ports: BTreeMap<String, u16>,
    max_checkpoint_bytes: Option<u64>,
    #[serde(default)]
    compression: Compresses,
    #[serde(default)]
    differences: Vec<String>,
    pub(crate) guarantees: Declared,
}

impl Manifest {
    fn parse(text: &str) -> Result<Self, String> {
        let manifest: Self = common::text::parse_toml(text)?;
        let Self { protocol, name, command, installation, .. } = &manifest;
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if *protocol != PROTOCOL {
            Err(format!("it asks for protocol {protocol}, but this program speaks protocol {PROTOCOL}"))
        } else if name.is_empty() || !name.chars().all(is_plain) {
            Err(format!("the name `{name}` must consist of lower-case letters, digits and dashes"))
        } else if replication::backend::Backend::named(name).is_some() {
            Err(format!("the name `{name}` belongs to a backend of this program"))
        } else if command.is_empty() {
            Err("`command` is empty".into())
        } else if installation.as_deref().is_some_and(|name| !BUILT_IN.contains(&name)) {
            Err(format!("`installation` must be one of {}", BUILT_IN.join(", ")))
        } else {
            Ok(manifest)
        }
    }
}

/// An external system that can act as a store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct System {
    /// The folder of the adapter, or `None` for a built-in system.
    dir: Option<PathBuf>,
    pub(crate) manifest: Manifest,
}

impl System {
    /// Returns the built-in system called `name`.
    #[must_use]
    pub fn built_in(name: &str) -> Option<Self> {
        let (manifest, _) = files_of(name)?;
        Some(Self { dir: None, manifest: Manifest::parse(manifest).expect("built-in systems are valid") })
    }

    /// Reads the system in the folder `dir`.
    ///
    /// # Errors
    /// [`SystemError::Manifest`].
    pub fn read(dir: &Path) -> Result<Self, SystemError> {
        let file = dir.join(MANIFEST);
        let text = common::text::read(&file).map_err(|error| error.to_string());
        let manifest = text.and_then(|text| Manifest::parse(&text));
        let manifest = manifest.map_err(|problem| SystemError::Manifest { file, problem })?;
        Ok(Self { dir: Some(dir.into()), manifest })
    }

    /// Returns whether this description, with its command, is the one that its [selector](Self::selector) gives.
    #[must_use]
    pub fn matches_adapter(&self) -> bool {
        let selected = match &self.dir {
            Some(dir) => Self::read(dir).ok(),
            None => Self::built_in(self.name()),
        };
        selected.as_ref() == Some(self)
    }

    /// Returns the name under which results list the system.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.manifest.name
    }

    /// Returns a description of one line.
    #[must_use]
    pub fn about(&self) -> &str {
        &self.manifest.about
    }

    /// Returns the size of the largest checkpoint that the system can store, if it declares a limit.
    #[must_use]
    pub fn max_checkpoint_bytes(&self) -> Option<u64> {
        self.manifest.max_checkpoint_bytes
    }

    /// Returns how the system differs from a store on disk with the settings `common`. Each difference completes a
    /// sentence that starts with the system's name.
    #[must_use]
    pub fn differences(&self, common: &CommonOptions) -> Vec<String> {
        let Manifest { compression, differences, guarantees, .. } = &self.manifest;
        let derived = [
            (!guarantees.durable, "does not flush a checkpoint before it acknowledges it"),
            (!guarantees.failover, "has no failover, so the job waits for the aggregator's host"),
            (guarantees.failover && common.adaptive, "does not adapt its timeouts"),
            (*compression == Compresses::Never && common.compression != Compression::Off, "cannot compress"),
            (
                *compression == Compresses::Always && common.compression != Compression::On,
                "always compresses",
            ),
        ];
        let derived = derived.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
        derived.chain(differences.iter().cloned()).collect()
    }

    /// Returns what the system promises.
    #[must_use]
    pub fn guarantees(&self) -> Declared {
        self.manifest.guarantees
    }

    /// Returns the TCP ports of the servers.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.manifest.ports.values().copied()
    }

    /// Returns the value of `--backend` that selects this system.
    #[must_use]
    pub fn selector(&self) -> String {
        self.dir.as_ref().map_or_else(|| self.name().into(), |dir| format!("{PREFIX}{}", dir.display()))
    }

    /// Returns the folder into which `harness install` installs the programs, if it does.
    fn installation(&self) -> Option<PathBuf> {
        let built_in = self.dir.is_none().then(|| self.name());
        built_in.or(self.manifest.installation.as_deref()).map(|name| installations().join(name))
    }

    /// Returns the `PATH` of the adapter and the servers.
    pub(crate) fn search_path(&self) -> OsString {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let own = self.installation().and_then(|dir| path::absolute(dir.join("bin")).ok());
        env::join_paths(own.into_iter().chain(env::split_paths(&inherited))).unwrap_or(inherited)
    }

    /// Checks that the system's programs are on this machine.
    ///
    /// # Errors
    /// [`SystemError::NotInstalled`] or [`SystemError::MissingProgram`].
    pub fn check_installed(&self) -> Result<(), SystemError> {
        // Without its own Python, the adapter would get the system's, which lacks the client.
        let is_usable =
            |dir: &PathBuf| ["installed", "bin/python3"].iter().all(|file| dir.join(file).is_file());
        if let Some(dir) = self.installation().filter(|dir| !is_usable(dir)) {
            let name = self.manifest.installation.as_deref().unwrap_or(self.name()).into();
            return Err(SystemError::NotInstalled { name, dir });
        }
        let is_program = |file: PathBuf| file.is_file() && access(&file, Access::EXEC_OK).is_ok();
        let exists = |program: &&String| match &self.dir {
            Some(dir) if program.contains('/') => is_program(dir.join(program)),
            _ => env::split_paths(&self.search_path()).any(|dir| is_program(dir.join(program))),
        };
        let Manifest { command, programs, .. } = &self.manifest;
        let missing = command.iter().take(1).chain(programs).find(|program| !exists(program));
        missing.map_or(Ok(()), |program| Err(SystemError::MissingProgram(program.clone())))
    }

    /// Returns the absolute path of the adapter's folder. A built-in adapter is first unpacked below `scratch`.
    pub(crate) fn adapter_dir(&self, scratch: &Path) -> io::Result<PathBuf> {
        if let Some(dir) = &self.dir {
            return path::absolute(dir);
        }
        let dir = scratch.join(self.name());
        let (_, adapter) = files_of(self.name()).ok_or(io::ErrorKind::NotFound)?;
        fs::create_dir_all(&dir)?;
        fs::write(scratch.join("protocol.py"), SHARED_MODULE)?;
        fs::write(dir.join("adapter.py"), adapter)?;
        Ok(dir)
    }
}

fn files_of(name: &str) -> Option<(&'static str, &'static str)> {
    BUILT_IN.iter().position(|known| *known == name).map(|at| FILES[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_systems_are_valid_and_have_their_own_names() {
        for name in BUILT_IN {
            assert_eq!(System::built_in(name).unwrap().selector(), *name);
        }
    }

    #[test]
    fn an_invalid_manifest_names_the_problem() {
        let valid = "protocol = 1\nname = 'mine'\nabout = ''\ncommand = ['true']\n[guarantees]\ntolerates = 1\n\
                     failover = true\nfencing = true\npartition_safe = true\ndurable = true";
        assert_eq!(Manifest::parse(valid).unwrap().guarantees.tolerates, Tolerance::Nodes(1));
        for (from, to, problem) in [
            ("protocol = 1", "protocol = 2", "speaks protocol 1"),
            ("'mine'", "'../mine'", "lower-case letters"),
            ("'mine'", "'external'", "belongs to a backend"),
            ("['true']", "[]", "`command` is empty"),
            ("about = ''", "about = ''\ninstallation = '..'", "`installation` must be one of etcd"),
            ("tolerates = 1", "tolerates = 'most'", "line 6: expected \"minority\""),
            ("durable", "flushes", "line 10: unknown field `flushes`"),
        ] {
            let error = Manifest::parse(&valid.replace(from, to)).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }

    #[test]
    fn a_system_names_the_settings_that_it_cannot_match() {
        use replication::backend::Options as _;

        let defaults = CommonOptions::of(&crate::External::DESCRIPTION, &Default::default());
        assert_eq!(
            System::built_in("daemon").unwrap().differences(&defaults),
            ["does not adapt its timeouts"]
        );

        let differences = |name, compression| {
            System::built_in(name)
                .unwrap()
                .differences(&CommonOptions {
                    compression,
                    adaptive: false,
                    adaptive_heartbeat: false,
                    ..defaults
                })
                .join("; ")
        };
        assert_eq!(differences("daemon", Compression::On), "");
        assert_eq!(differences("nats", Compression::Off), "has a fixed election timeout of 4 to 9 s");
        assert!(!differences("etcd", Compression::Off).contains("compress"));
        assert!(differences("etcd", Compression::On).contains("cannot compress"));
        assert!(differences("pysyncobj", Compression::Off).contains("acknowledges it; always compresses"));
    }

    #[test]
    fn nodes_without_a_copy_add_no_tolerance() {
        let tolerated = |name| {
            let declared = System::built_in(name).unwrap().manifest.guarantees;
            [3, 5, 7, 10].map(|nodes| declared.tolerated_losses(nodes))
        };
        assert_eq!(tolerated("nats"), [1, 2, 2, 2]);
        assert_eq!(tolerated("etcd"), [1, 2, 3, 4]);
    }

    #[test]
    fn one_node_must_remain() {
        let tolerated = |tolerance: Tolerance| [1, 3, 4, 5].map(|nodes| tolerance.of(nodes));
        assert_eq!(tolerated(Tolerance::Share(Share::Minority)), [0, 1, 1, 2]);
        assert_eq!(tolerated(Tolerance::Nodes(3)), [0, 2, 3, 3]);
    }
}
