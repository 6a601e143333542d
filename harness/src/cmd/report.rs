//! `harness report`: generates a page, figures and tables from results folders.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use controller::record::OwnerGuard;
use report::{Document, Report, load, publish};
use schema::exit::{Exit, Usage, printable};

use super::print;
use crate::cli::ReportArgs;
use crate::preflight;

/// Default output folder for a report on several folders.
const SHARED_OUT: &str = "results/report";

pub(super) fn run(args: &ReportArgs) -> anyhow::Result<Exit> {
    let out = args.out.clone().unwrap_or_else(|| default_out(&args.dirs));
    let document = args.splice.as_deref().map(read_document).transpose()?;

    let study = load::read(&args.dirs)?;
    preflight::check_writable("--out", &out)?;
    let report = Report::of(&study)?;

    // Build the `--splice` document first, so that an error in it is reported before any file is written.
    let spliced = match args.splice.as_deref().zip(document) {
        Some((file, document)) => {
            let refuse = |problem| Usage::option("--splice", file.display(), problem, "rename it");
            let beside = file.parent().and_then(|parent| out.strip_prefix(parent).ok()).unwrap_or(&out);
            let section = report.summary(&beside.to_string_lossy());
            Some((file, document.with(&args.dirs, &section).map_err(refuse)?))
        }
        None => None,
    };

    let _owner = args.dirs.iter().find(|dir| out.starts_with(dir)).cloned().map(OwnerGuard);
    publish(&out, &report.files())?;
    let left_out = study.left_out.iter().map(|(folder, problem)| format!("left out: {folder} {problem}\n"));
    let mut printed: String = left_out.collect();
    if let Some((file, text)) = spliced {
        splice(file, &text)?;
        printed += &format!("tables: {}\n", file.display());
    }
    printed += &format!("report: {}\n", out.join("index.html").display());
    print(printable(&printed).as_bytes())?;
    Ok(Exit::Success)
}

fn default_out(dirs: &[PathBuf]) -> PathBuf {
    match dirs {
        [only] => only.join("report"),
        _ => SHARED_OUT.into(),
    }
}

fn read_document(file: &Path) -> anyhow::Result<Document> {
    let refuse = |problem: String| {
        Usage::option("--splice", file.display(), problem, "name a file with these two lines")
    };
    let text =
        common::text::read_verbatim(file).map_err(|error| refuse(format!("cannot be read ({error})")))?;
    Ok(Document::parse(&text).map_err(refuse)?)
}

/// Replaces `file` atomically and keeps its permissions.
fn splice(file: &Path, text: &str) -> anyhow::Result<()> {
    let failed = || format!("cannot write {}", file.display());
    // A link stays a link.
    let file = &fs::canonicalize(file).with_context(failed)?;
    let parent = file.parent().with_context(failed)?;
    let fresh = tempfile::NamedTempFile::new_in(parent).with_context(failed)?;
    fs::write(fresh.path(), text).with_context(failed)?;
    let permissions = fs::metadata(file).with_context(failed)?.permissions();
    fs::set_permissions(fresh.path(), permissions).with_context(failed)?;
    fresh.persist(file).with_context(failed)?;
    Ok(())
}
