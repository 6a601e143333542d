//! Builds the command that starts a program on a remote host, and interprets its failures.
//!
//! The command is either ssh or a user-supplied launcher. A launcher gets its arguments unchanged, without a
//! shell. For ssh they are quoted, because ssh joins them into one line for the remote shell. Keys, agents,
//! jump hosts and known hosts come from the user's ssh configuration. ssh never prompts for a password.

use std::io;
use std::path::{Path, PathBuf};

use schema::inventory::{Host, Inventory, Launcher};
use schema::shell;

/// The exit code with which ssh reports its own failure, as opposed to a failure of the remote command.
pub(crate) const SSH_FAILED: i32 = 255;
/// Exit codes of a remote shell if the program is not executable or not found.
const CANNOT_EXECUTE: i32 = 126;
const NOT_FOUND: i32 = 127;

/// ssh timeouts for an unresponsive host. Connecting may take `CONNECT_TIMEOUT_S`. After that, ssh sends a
/// keep-alive every `ALIVE_INTERVAL_S`, and disconnects if `ALIVE_COUNT` in a row go unanswered.
const CONNECT_TIMEOUT_S: u32 = 10;
const ALIVE_INTERVAL_S: u32 = 5;
const ALIVE_COUNT: u32 = 3;

/// How remote hosts are reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// Over ssh, with this configuration file or else the default one.
    Ssh(Option<PathBuf>),
    /// Through a user-supplied command.
    Launcher(Launcher),
}

impl Reach {
    #[must_use]
    pub fn of(inventory: &Inventory) -> Self {
        let ssh = || Self::Ssh(inventory.ssh_config.clone());
        inventory.launcher.clone().map_or_else(ssh, Self::Launcher)
    }

    /// Returns the command that runs the program on `host` with the arguments `words` and forwards its
    /// standard streams.
    #[must_use]
    pub fn command(&self, host: &Host, words: &[&str]) -> Vec<String> {
        match self {
            Self::Ssh(config) => ssh(host, config.as_deref(), &[], words),
            Self::Launcher(launcher) => {
                let program = std::iter::once(host.program.as_str()).chain(words.iter().copied());
                launcher.words(&host.name).into_iter().chain(program.map(Into::into)).collect()
            }
        }
    }

    /// Like [`command`](Self::command), but without ssh connection sharing, so that the remote program exits
    /// with this command.
    #[must_use]
    pub fn session(&self, host: &Host, words: &[&str]) -> Vec<String> {
        match self {
            Self::Ssh(config) => {
                ssh(host, config.as_deref(), &["ControlMaster=no", "ControlPath=none"], words)
            }
            Self::Launcher(_) => self.command(host, words),
        }
    }

    /// Diagnoses a failed command for `host` from its exit code (`None` if killed by a signal) and its
    /// stderr.
    #[must_use]
    pub fn diagnosis(&self, host: &Host, code: Option<i32>, error_output: &str) -> Problem {
        let error_output = error_output.trim();
        match self {
            Self::Ssh(_) => ssh_diagnosis(host, code, error_output),
            Self::Launcher(_) => {
                // Keep all lines, because the last one may be a generic error that follows the cause.
                let error_output: Vec<&str> = error_output.lines().map(str::trim).collect();
                let error_output =
                    if error_output.is_empty() { "no error output".into() } else { error_output.join("; ") };
                let by_hand = shell::line(&self.command(host, &["--version"]));
                Problem {
                    problem: format!("its program was not started ({error_output})"),
                    remedy: format!("try it: {by_hand}"),
                }
            }
        }
    }

    /// Diagnoses a command that cannot be started locally.
    #[must_use]
    pub fn missing(&self, command: &str, cause: &io::Error) -> Problem {
        let remedy = match self {
            Self::Ssh(_) => "install openssh-client",
            Self::Launcher(_) => "install it, or correct --launcher",
        };
        Problem { problem: format!("{command} cannot be started here ({cause})"), remedy: remedy.into() }
    }
}

fn ssh(host: &Host, config: Option<&Path>, options: &[&str], words: &[&str]) -> Vec<String> {
    let mut arguments: Vec<String> = vec!["ssh".into(), "-T".into()];
    if let Some(config) = config {
        arguments.extend(["-F".into(), config.display().to_string()]);
    }
    for option in [
        "BatchMode=yes".into(),
        format!("ConnectTimeout={CONNECT_TIMEOUT_S}"),
        format!("ServerAliveInterval={ALIVE_INTERVAL_S}"),
        format!("ServerAliveCountMax={ALIVE_COUNT}"),
    ]
    .into_iter()
    .chain(options.iter().copied().map(Into::into))
    {
        arguments.extend(["-o".into(), option]);
    }

    if let Some(user) = &host.user {
        arguments.extend(["-l".into(), user.clone()]);
    }
    if let Some(port) = host.port {
        arguments.extend(["-p".into(), port.to_string()]);
    }

    let remote: Vec<String> =
        std::iter::once(host.program.as_str()).chain(words.iter().copied()).map(Into::into).collect();
    arguments.extend(["--".into(), host.destination.clone(), format!("exec {}", shell::line(&remote))]);
    arguments
}

/// A problem and its remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub problem: String,
    pub remedy: String,
}

fn ssh_diagnosis(host: &Host, code: Option<i32>, error_output: &str) -> Problem {
    let last = error_output.lines().next_back().unwrap_or("no error output").trim();
    let by_hand = {
        let mut words: Vec<String> = vec!["ssh".into()];
        words.extend(host.port.map(|port| format!("-p {port}")));
        words
            .push(host.user.as_ref().map_or_else(String::new, |user| format!("{user}@")) + &host.destination);
        words.join(" ")
    };

    let means = |problem: &str, remedy: String| Problem { problem: format!("{problem} ({last})"), remedy };
    let program = &host.program;
    match code {
        Some(SSH_FAILED) if error_output.contains("REMOTE HOST IDENTIFICATION HAS CHANGED") => means(
            "its host key has changed",
            format!("if the change is expected, run: ssh-keygen -R {}", host.destination),
        ),
        Some(SSH_FAILED) if error_output.contains("Host key verification failed") => {
            means("its host key is not known", format!("connect once by hand and accept it: {by_hand}"))
        }
        Some(SSH_FAILED) if error_output.contains("Permission denied") => {
            means("ssh authentication failed", format!("install your key: ssh-copy-id {}", &by_hand[4..]))
        }
        Some(SSH_FAILED) => means("it cannot be reached", format!("check that it is up: {by_hand}")),
        Some(CANNOT_EXECUTE) if error_output.contains("Permission denied") => {
            means(&format!("{program} cannot be executed"), format!("chmod a+x {program}"))
        }
        // A syntax error also indicates the wrong architecture, because a shell tries to run a binary of an
        // unknown format as a script.
        Some(code) if code == CANNOT_EXECUTE || error_output.contains("Syntax error") => means(
            &format!("{program} is for another architecture"),
            "copy the binary for the architecture that `uname -m` prints there".into(),
        ),
        Some(NOT_FOUND) if error_output.contains("error while loading shared libraries") => means(
            &format!("{program} lacks a library"),
            "install it; for libtorch, run scripts/pi/deploy.yml with -e libtorch=$LIBTORCH".into(),
        ),
        Some(NOT_FOUND) => means(
            &format!("there is no {program}"),
            "copy the binary there, or set harness_program in the inventory".into(),
        ),
        Some(2) if error_output.contains("unrecognized subcommand") => means(
            "its program is of another version",
            format!("copy this one there: {}", env!("CARGO_PKG_VERSION")),
        ),
        _ => means("its program failed", format!("try it by hand: {by_hand} {program} --version")),
    }
}

#[cfg(test)]
mod tests {
    use schema::example::host;

    use super::*;

    #[test]
    fn ssh_uses_the_given_configuration_and_quotes_arguments() {
        let host = host(
            "pi1 ansible_host=10.0.0.1 ansible_user=pi ansible_port=2222 harness_program='/opt/my dir/$(x)'",
        );
        let words = Reach::Ssh(Some("/c".into())).command(&host, &["probe"]);
        assert_eq!(words[..4], ["ssh", "-T", "-F", "/c"]);
        assert!(words.windows(2).any(|pair| pair == ["-o", "BatchMode=yes"]));
        let end = ["-l", "pi", "-p", "2222", "--", "10.0.0.1", "exec '/opt/my dir/$(x)' probe"];
        assert_eq!(words[words.len() - end.len()..], end);
    }

    #[test]
    fn a_launcher_gets_unquoted_arguments() {
        let host = host("pi1 ansible_host=10.0.0.1 harness_program='/opt/my dir/$(x)'");
        let reach = Reach::Launcher("srun -w {host} --".parse().unwrap());
        assert_eq!(
            reach.session(&host, &["agent"]),
            ["srun", "-w", "pi1", "--", "/opt/my dir/$(x)", "agent"]
        );
        let diagnosis = reach.diagnosis(&host, Some(1), "srun: error: no such node\nsrun: ended\n");
        assert_eq!(diagnosis.problem, "its program was not started (srun: error: no such node; srun: ended)");
        assert_eq!(diagnosis.remedy, "try it: srun -w pi1 -- '/opt/my dir/$(x)' --version");
    }

    #[test]
    fn ssh_failures_are_diagnosed() {
        let host = host("pi1 ansible_host=10.0.0.1 ansible_user=pi ansible_port=2222");
        for (code, error_output, problem, remedy) in [
            (255, "Host key verification failed.", "its host key is not known", "ssh -p 2222 pi@10.0.0.1"),
            (
                255,
                "@ REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.",
                "has changed",
                "ssh-keygen -R 10.0.0.1",
            ),
            (
                255,
                "pi@10.0.0.1: Permission denied (publickey).",
                "authentication failed",
                "ssh-copy-id -p 2222 pi@10.0.0.1",
            ),
            (
                255,
                "ssh: connect to host 10.0.0.1 port 22: Connection refused",
                "cannot be reached (ssh: connect",
                "is up",
            ),
            (
                127,
                "sh: 1: exec: /usr/local/bin/harness: not found",
                "there is no /usr/local/bin/harness",
                "harness_program",
            ),
            (127, "harness: error while loading shared libraries: libc10.so", "lacks a library", "libtorch="),
            (126, "sh: 1: exec: /usr/local/bin/harness: Permission denied", "cannot be executed", "chmod"),
            (126, "sh: cannot execute binary file: Exec format error", "another architecture", "uname -m"),
            (
                2,
                "/usr/local/bin/harness: 1: Syntax error: \"(\" unexpected",
                "another architecture",
                "uname -m",
            ),
            (2, "error: unrecognized subcommand 'probe'", "another version", "copy this one"),
            (1, "", "its program failed (no error output)", "--version"),
        ] {
            let diagnosis = Reach::Ssh(None).diagnosis(&host, Some(code), error_output);
            assert!(
                diagnosis.problem.contains(problem) && diagnosis.remedy.contains(remedy),
                "{error_output}: {diagnosis:?}"
            );
        }
    }
}
