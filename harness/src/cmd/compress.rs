//! `harness compress`: compresses the CSV tables of finished results with gzip.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use report::load::results_in;
use schema::exit::{Exit, Usage, print_warning};
use schema::files;
use serde_json::Value;

use super::print;
use crate::cli::CompressArgs;

pub(super) fn run(args: &CompressArgs) -> anyhow::Result<Exit> {
    let dirs: Vec<PathBuf> = args.dirs.iter().flat_map(|dir| results_in(dir)).collect();
    // Check all folders first, so that an invalid folder is reported before any file is compressed.
    let ended = dirs.iter().map(|dir| has_ended(dir)).collect::<Result<Vec<_>, _>>()?;
    for (dir, ended) in dirs.iter().zip(ended) {
        if !ended {
            print_warning(&format!("skipped {}: it is still running or was killed", dir.display()));
            continue;
        }
        let failed = || format!("cannot read {}", dir.display());
        let entries: Vec<_> = fs::read_dir(dir).and_then(Iterator::collect).with_context(failed)?;
        let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
        let tables: Vec<String> = names.filter(|name| name.ends_with(".csv")).collect();
        for name in &tables {
            files::compress_table(dir, name)?;
        }
        print(format!("{}: compressed {} tables\n", dir.display(), tables.len()).as_bytes())?;
    }
    Ok(Exit::Success)
}

fn has_ended(dir: &Path) -> Result<bool, Usage> {
    let text = files::bytes(&dir.join("manifest.json")).unwrap_or_default();
    let manifest: Value = serde_json::from_slice(&text).map_err(|_| {
        Usage(format!("{} has no readable manifest.json; name a folder with recorded results", dir.display()))
    })?;
    Ok(manifest.get("ended_utc") != Some(&Value::Null))
}
