//! Hides the configs of a Flower app from the list of processes, which every user can read.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;

const HIDDEN_OPTIONS: [&[u8]; 2] = [b"--run-config", b"--node-config"];
/// The index of `arg_start` among the fields of `/proc/PID/stat` that follow the program's name; see
/// `proc_pid_stat(5)`.
const ARG_START_FIELD: usize = 45;

/// Overwrites the configs in this process's arguments, which must have been parsed.
pub(super) fn hide_configs() {
    let Ok(line) = fs::read("/proc/self/cmdline") else { return };
    let masked = mask(line.clone());
    if masked != line
        && let Err(error) = overwrite(&line, &masked)
    {
        eprintln!("warning: `ps` shows the app's config ({error}); put secrets in a TOML file and name that");
    }
}

/// Masks the values in `line`, whose arguments end with NUL.
fn mask(mut line: Vec<u8>) -> Vec<u8> {
    let mut is_value = false;
    for argument in line.split_mut(|byte| *byte == 0) {
        if std::mem::take(&mut is_value) {
            argument.fill(b'*');
        } else if let Some(option) = HIDDEN_OPTIONS.iter().find(|option| argument.starts_with(option)) {
            match &mut argument[option.len()..] {
                [b'=', value @ ..] => value.fill(b'*'),
                rest => is_value = rest.is_empty(),
            }
        }
    }
    line
}

fn overwrite(old: &[u8], new: &[u8]) -> io::Result<()> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let field = stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(ARG_START_FIELD));
    let address = field.and_then(|field| field.parse().ok()).ok_or(io::ErrorKind::Unsupported)?;

    // An emulator may report an address that has something else.
    let memory = File::options().read(true).write(true).open("/proc/self/mem")?;
    let mut found = vec![0; old.len()];
    memory.read_exact_at(&mut found, address)?;
    if found != old {
        return Err(io::ErrorKind::Unsupported.into());
    }
    memory.write_all_at(new, address)
}
