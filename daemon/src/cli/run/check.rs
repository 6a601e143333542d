//! Checks the user's command before anything starts, so that a standby does not discover a mistake only at
//! the failover.

use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::BadInput;

const LAUNCHERS: [&str; 6] =
    ["torchrun", "torch.distributed.run", "torch.distributed.launch", "accelerate", "deepspeed", "fabric"];
/// The options with which [`LAUNCHERS`] are told the number of hosts, with `-` for `_`.
const HOST_OPTIONS: [&str; 3] = ["--nnodes", "--num-machines", "--num-nodes"];

pub(in crate::cli) fn is_executable(program: &Path) -> Result<(), BadInput> {
    let is_program = |path: PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let exists = match program.components().count() {
        1 => std::env::split_paths(&search_path).any(|folder| is_program(folder.join(program))),
        _ => is_program(program.into()),
    };
    let missing = || {
        BadInput(format!("{} is not an executable program; check its name and the PATH", program.display()))
    };
    exists.then_some(()).ok_or_else(missing)
}

/// Refuses training that spans hosts, as far as `command` and the environment `variable`s reveal it.
pub(super) fn uses_one_host(
    command: &[OsString],
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(), BadInput> {
    // An elastic job gives a range, such as 1:4.
    let is_several =
        |count: &str| count.split(':').any(|count| count.parse().is_ok_and(|count: u64| count > 1));

    let text = command.join(" ".as_ref());
    let text = text.to_string_lossy();
    let words: Vec<&str> =
        text.split([' ', '\n', '\t', '=', '"', '\'']).filter(|word| !word.is_empty()).collect();

    let launcher = words.iter().position(|word| LAUNCHERS.contains(&word.rsplit('/').next().unwrap_or(word)));
    // The words after the script are its own options, and there `--num-nodes` may be the size of a graph.
    let launched = &words[launcher.unwrap_or(words.len())..];
    let launched = launched.split(|word| word.ends_with(".py")).next().unwrap_or_default();
    let of_launcher = launched.windows(2).filter(|pair| HOST_OPTIONS.contains(&&*pair[0].replace('_', "-")));
    let of_lightning = words.windows(2).filter(|pair| pair[0] == "--trainer.num_nodes");
    let option = of_launcher.chain(of_lightning).find(|pair| is_several(pair[1]));

    let set =
        |name: &str| variable(name).filter(|count| is_several(count)).map(|count| format!("{name}={count}"));
    if let Some(sign) = option.map(|pair| pair.join(" ")).or_else(|| launcher.and(set("PET_NNODES"))) {
        return Err(BadInput(format!(
            "the command trains on several hosts ({sign}), which `run` does not support: after a failure, they \
             could resume from different steps. Train on one host, as with `torchrun --standalone`"
        )));
    }
    match set("WORLD_SIZE").filter(|_| variable("RANK").is_some()) {
        Some(sign) => Err(BadInput(format!(
            "this process is one rank of a distributed job ({sign}), and ranks with their own `run` could resume \
             from different steps. Start the launcher under `run` instead, on one host, or unset RANK and WORLD_SIZE"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_training_on_several_hosts_is_refused() {
        for (command, environment, is_accepted) in [
            ("torchrun --standalone --nnodes=1 --nproc-per-node 8 train.py", "", true),
            ("python graph.py --num-nodes 500", "PET_NNODES=2", true),
            ("torchrun --standalone graph.py --num_nodes 500", "", true),
            ("python train.py fit --trainer.num_nodes=2", "", false),
            ("python train.py", "WORLD_SIZE=1 RANK=0", true),
            ("env/bin/torchrun --nnodes 2 train.py", "", false),
            ("python -m torch.distributed.run --nnodes=1:4 train.py", "", false),
            ("accelerate launch --num_machines 2 train.py", "", false),
            ("torchrun train.py", "PET_NNODES=2", false),
            ("python train.py", "WORLD_SIZE=2 RANK=1", false),
        ] {
            let variable = |name: &str| {
                environment
                    .split(' ')
                    .find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
            };
            let words: Vec<OsString> = command.split(' ').map(Into::into).collect();
            for command in [words, ["sh", "-c", command].map(Into::into).into()] {
                assert_eq!(uses_one_host(&command, variable).is_ok(), is_accepted, "{command:?}");
            }
        }
    }
}
