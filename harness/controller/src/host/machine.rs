//! Describes the machine and the program that produced a result.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use node::meter::field_bytes;
use node::simulation::IS_REPEATABLE;
use schema::results::PROTOCOLS;
use serde::{Deserialize, Serialize};

/// The name, kernel and hardware of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub host: String,
    /// Kernel name, release and version.
    pub kernel: String,
    pub architecture: String,
    /// Processor model, as the kernel names it.
    pub cpu_model: String,
    /// Processors this process may use.
    pub cpu_cores: usize,
    pub memory_bytes: u64,
}

impl Machine {
    /// Describes this machine. Unavailable values are empty or 0.
    #[must_use]
    pub fn this() -> Self {
        let uname = rustix::system::uname();
        let text = |part: &std::ffi::CStr| part.to_string_lossy().into_owned();
        Self {
            host: file_name(&text(uname.nodename())),
            kernel: format!("{} {} {}", text(uname.sysname()), text(uname.release()), text(uname.version())),
            architecture: text(uname.machine()),
            cpu_model: cpu_model(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()),
            cpu_cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_bytes: field_bytes(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal:"),
        }
    }
}

/// Sanitizes a host name for use in a file name.
fn file_name(host: &str) -> String {
    let name: String =
        host.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '-' }).collect();
    if name.is_empty() { "host".into() } else { name }
}

/// Finds the CPU model. The key is "model name" on x86, and "Model" or only "Hardware" on ARM boards.
fn cpu_model(cpuinfo: &str) -> String {
    let value = |name: &str| {
        let pairs = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        pairs.into_iter().find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
    };
    value("model name").or_else(|| value("Model")).or_else(|| value("Hardware")).unwrap_or_default()
}

/// The version and build of this program, and the git commit that it comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub version: String,
    /// [`PROTOCOLS`], or `None` in results from before it was recorded.
    pub protocols: Option<u32>,
    /// Output of `rustc --version`. This and the git commit are known for a release, and for
    /// a binary that is still where cargo built it.
    pub rustc: Option<String>,
    pub debug_build: bool,
    /// [`IS_REPEATABLE`], or `None` in results from before it was recorded.
    pub repeats_simulations: Option<bool>,
    /// Commit of the git working tree in which the binary was built.
    pub git_revision: Option<String>,
    /// Whether that working tree had changes that are not committed.
    pub git_dirty: Option<bool>,
}

impl Program {
    #[must_use]
    pub fn this() -> Self {
        let own_file = std::env::current_exe().ok();
        Self::in_folder(own_file.as_deref().and_then(Path::parent))
    }

    fn in_folder(folder: Option<&Path>) -> Self {
        // `scripts/release` sets these variables.
        let mut program = Self {
            version: env!("CARGO_PKG_VERSION").into(),
            protocols: Some(PROTOCOLS),
            rustc: option_env!("HARNESS_BUILD_RUSTC").map(Into::into),
            debug_build: cfg!(debug_assertions),
            repeats_simulations: Some(IS_REPEATABLE),
            git_revision: option_env!("HARNESS_BUILD_REVISION").map(Into::into),
            git_dirty: option_env!("HARNESS_BUILD_DIRTY").map(|dirty| dirty == "true"),
        };

        // An installed binary may lie in an unrelated repository, for example in its virtual environment.
        if let Some(build_folder) = folder.filter(|folder| folder.join(".cargo-lock").exists()) {
            // Both tools obey files in their working directory, and the user's may be somebody else's results.
            let ask = |tool: &str, words: &[&str]| {
                output_of(Command::new(tool).args(words).current_dir(build_folder))
            };
            program.rustc = ask("rustc", &["--version"]);
            program.git_revision = ask("git", &["rev-parse", "HEAD"]);
            program.git_dirty = ask("git", &["status", "--porcelain"]).map(|changes| !changes.is_empty());
        }
        program
    }
}

/// Runs a command and returns its output if it succeeds.
fn output_of(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_described() {
        let machine = Machine::this();
        assert!(!machine.host.is_empty() && machine.kernel.starts_with("Linux "), "{machine:?}");
        assert!(machine.cpu_cores > 0 && machine.memory_bytes > 1_000_000, "{machine:?}");
        assert_eq!(Program::this().version, env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn only_a_binary_in_its_build_folder_asks_the_tools_around_it() {
        let installed = Program::in_folder(Some(Path::new(env!("CARGO_MANIFEST_DIR"))));
        assert_eq!(installed.rustc, None);
        assert_eq!(installed.git_revision, None);

        let build_folder = tempfile::tempdir().unwrap();
        fs::write(build_folder.path().join(".cargo-lock"), "").unwrap();
        assert!(Program::in_folder(Some(build_folder.path())).rustc.is_some());
    }

    #[test]
    fn names_are_made_safe_and_models_found() {
        assert_eq!(file_name("pi.local/1"), "pi-local-1");
        assert_eq!(file_name(""), "host");
        assert_eq!(cpu_model("processor\t: 0\nModel\t\t: Raspberry Pi 4\n"), "Raspberry Pi 4");
        assert_eq!(cpu_model(""), "");
        assert_eq!(output_of(&mut Command::new("/nonexistent/program")), None);
    }
}
