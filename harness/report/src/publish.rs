//! Writes a report's folder atomically: either all files appear or none do. An existing folder is replaced
//! only if it is empty or holds an earlier report.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use schema::exit::Usage;

use super::File;

/// Writes `files` to the folder `out`, which must be missing, empty or an earlier report.
///
/// # Errors
/// Returns [`Usage`] if the folder contains something else. Also fails on I/O errors.
pub fn publish(out: &Path, files: &[File]) -> anyhow::Result<()> {
    check(out)?;
    let parent = out.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let failed = || format!("cannot write the report {}", out.display());
    fs::create_dir_all(parent).with_context(failed)?;
    let fresh = tempfile::Builder::new().prefix(".report-").tempdir_in(parent).with_context(failed)?;
    for (name, bytes) in files {
        let file = fresh.path().join(name);
        fs::create_dir_all(file.parent().unwrap_or(fresh.path())).with_context(failed)?;
        fs::write(&file, bytes).with_context(failed)?;
    }
    let readable: fs::Permissions = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(fresh.path(), readable).with_context(failed)?;
    if out.exists() {
        fs::remove_dir_all(out).with_context(failed)?;
    }
    fs::rename(fresh.keep(), out).with_context(failed)
}

/// Checks that `out` may be written or replaced.
///
/// # Errors
/// Returns [`Usage`] if it contains something other than a report.
pub fn check(out: &Path) -> anyhow::Result<()> {
    let refuse = |problem: &str| {
        Err(Usage::option("--out", out.display(), problem, "name a new folder, or that of an earlier report")
            .into())
    };
    match fs::read_dir(out) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(_) => refuse("not a readable folder"),
        Ok(mut entries) => {
            // A report in git has no index.html.
            let is_report = out.join("report.md").exists()
                && ["index.html", "figures"].iter().any(|name| out.join(name).exists());
            if is_report || entries.next().is_none() {
                Ok(())
            } else {
                refuse("contains files that are not a report")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_report_is_replaced_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("a/report");
        let file = |name: &str, text: &str| (name.to_owned(), text.as_bytes().to_vec());
        publish(&out, &[file("index.html", "1"), file("report.md", "1"), file("figures/old.svg", "1")])
            .unwrap();
        fs::remove_file(out.join("index.html")).unwrap();
        publish(&out, &[file("index.html", "2"), file("report.md", "2")]).unwrap();
        assert_eq!(fs::read_to_string(out.join("index.html")).unwrap(), "2");
        assert!(!out.join("figures").exists());

        let other = dir.path().join("other");
        fs::create_dir(&other).unwrap();
        fs::write(other.join("thesis.tex"), "").unwrap();
        let error = publish(&other, &[file("index.html", "2")]).unwrap_err();
        assert!(error.is::<Usage>() && other.join("thesis.tex").exists(), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "no temporary folder is left");
    }
}
