//! Packs an app for `submit`, and installs it on a machine.
//!
//! A package is the app's folder with one more file, which has the options of the run. It travels through the
//! chunk store like a checkpoint, so no path and no link in it can leave the folder.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use indicatif::ProgressBar;
use replication::PinnedBlob;
use tempfile::TempDir;

use super::app::{App, Environment, Options, Project};
use super::files::{self, PROJECT_FILE};
use crate::BadInput;
use crate::client::Download;
use crate::folder::{Exclude, Ignored};
use crate::jobs::{MAX_APP_BYTES, Run};

const NAME_AN_APP: &str = "name an app's folder, or a file that `flwr build` has written";
const OPTIONS_FILE: &str = ".submission.json";
/// The maximum number of files of an app.
const MAX_FILES: usize = 20_000;
/// The folder, inside a machine's state folder, that has the installed apps.
const APPS_FOLDER: &str = "apps";

/// A copy of an app in a temporary folder, ready to be sent.
pub(crate) struct Package {
    folder: TempDir,
    pub(crate) project: Project,
    /// The number of the app's files.
    pub(crate) files: usize,
}

impl Package {
    /// Packs the folder or the Flower App Bundle (FAB) at `app`.
    ///
    /// # Errors
    /// [`BadInput`] if it is not a valid app, or if `options` do not fit it.
    pub(crate) fn new(app: &Path, exclude: &Exclude, options: &Options) -> anyhow::Result<Self> {
        let invalid = |error: anyhow::Error| BadInput(format!("{}: {error:#}", app.display()));
        let bundle = (!app.is_dir()).then(|| extract(app)).transpose().map_err(invalid)?;
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let files =
            copy(bundle.as_ref().map_or(app, TempDir::path), exclude, folder.path()).map_err(invalid)?;
        let project = Project::read(folder.path(), None, &options.overrides, None)?;
        fs::write(folder.path().join(OPTIONS_FILE), serde_json::to_vec(options)?)?;
        Ok(Self { folder, project, files })
    }

    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }
}

fn extract(bundle: &Path) -> anyhow::Result<TempDir> {
    let unreadable = |error| anyhow::anyhow!("it cannot be read ({error}); {NAME_AN_APP}");
    extract_bundle(File::open(bundle).map_err(unreadable)?)
}

/// Extracts a Flower App Bundle (FAB), which is a zip archive, into a temporary folder.
///
/// # Errors
/// The archive is damaged or too large, or one of its entries is a link or leaves the folder.
pub fn extract_bundle(bundle: impl Read + Seek) -> anyhow::Result<TempDir> {
    let mut archive =
        zip::ZipArchive::new(bundle).ok().with_context(|| format!("it is not a FAB; {NAME_AN_APP}"))?;
    ensure!(archive.len() <= MAX_FILES, "it has more than {MAX_FILES} files");

    let folder = tempfile::tempdir()?;
    let mut left_bytes = MAX_APP_BYTES;
    for index in 0..archive.len() {
        let entry = archive.by_index(index)?;
        let name = String::from_utf8_lossy(entry.name_raw()).into_owned();
        let is_inside =
            Path::new(&name).components().all(|part| matches!(part, std::path::Component::Normal(_)));
        ensure!(is_inside && !entry.is_symlink(), "its entry {name:?} is a link or leaves the app's folder");
        if entry.is_dir() {
            continue;
        }

        // The sizes that an archive states need not be true.
        let written = create(&folder.path().join(&name))
            .and_then(|mut file| io::copy(&mut entry.take(left_bytes + 1), &mut file));
        let written = written.with_context(|| format!("its entry {name:?} cannot be extracted"))?;
        left_bytes =
            left_bytes.checked_sub(written).with_context(|| format!("it exceeds {MAX_APP_BYTES} bytes"))?;
    }
    Ok(folder)
}

fn create(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::create_new(path)
}

/// Copies the files of the app in `from` to `to`, and returns their number. Links become copies.
fn copy(from: &Path, exclude: &Exclude, to: &Path) -> anyhow::Result<usize> {
    ensure!(
        from.join(PROJECT_FILE).is_file(),
        "it has no {PROJECT_FILE}; name the folder that `flwr run` takes"
    );

    let root = from.canonicalize()?;
    let remedy = "leave it out with --exclude";
    let ignored = Ignored::parse(&fs::read_to_string(from.join(".gitignore")).unwrap_or_default());
    let listed = files::list(from, |path| exclude.matches(path) || ignored.matches(path))?;
    ensure!(
        listed.iter().any(|path| path == Path::new(PROJECT_FILE)),
        "--exclude or its .gitignore leaves out {PROJECT_FILE}, which every app needs"
    );

    let mut sources = Vec::new();
    for path in &listed {
        // A link must not bring in a file that is left out, such as a key.
        match from.join(path).canonicalize().ok().filter(|source| source.is_file()) {
            Some(source)
                if source == root.join(path) || listed.iter().any(|own| source == root.join(own)) =>
            {
                sources.push((path, source.metadata()?, source));
            }
            _ => bail!("{} is a link, and not to a file of the app; {remedy}", path.display()),
        }
    }

    let bytes: u64 = sources.iter().map(|(_, metadata, _)| metadata.len()).sum();
    if let Some((largest, ..)) = sources.iter().max_by_key(|(_, metadata, _)| metadata.len()) {
        ensure!(
            bytes < MAX_APP_BYTES && sources.len() < MAX_FILES,
            "it has {} files with {bytes} bytes, and the limits are {MAX_FILES} and {MAX_APP_BYTES}; its largest file \
             is {}. Keep data on the machines, and {remedy}",
            sources.len(),
            largest.display()
        );
    }

    for (path, metadata, source) in &sources {
        let copied = || {
            let mut copy = create(&to.join(path))?;
            io::copy(&mut File::open(source)?, &mut copy)?;
            copy.set_permissions(metadata.permissions()).and(copy.set_modified(metadata.modified()?))
        };
        copied()
            .map_err(|error| anyhow::anyhow!("{} cannot be copied ({error}); {remedy}", path.display()))?;
    }
    Ok(sources.len())
}

/// Unpacks the `package` of `run`, unless this machine has done so before, and reads the app.
///
/// The folder is never deleted, because the app may write its results there.
pub(super) async fn install(
    environment: &Environment,
    run: &Run,
    package: &PinnedBlob,
) -> anyhow::Result<App> {
    ensure!(package.files().is_some(), "the submitted app is not a folder");
    let apps: PathBuf = environment.state_dir.join(APPS_FOLDER);
    let dir = apps.join(format!("{}-{}", run.job, &run.app.digest.to_hex()[..8]));
    if !dir.exists() {
        let unpack = async {
            fs::create_dir_all(&apps)?;
            let unpacked = Download::of_blob(0, package).stage_in(&apps, &ProgressBar::hidden()).await?;
            anyhow::Ok(fs::rename(&unpacked.path, &dir)?)
        };
        unpack
            .await
            .map_err(|error| anyhow::anyhow!("cannot unpack the app: {}", error.root_cause()))
            .with_context(|| apps.display().to_string())?;
    }

    let environment = environment.clone();
    let run = run.clone();
    tokio::task::spawn_blocking(move || {
        let options = match fs::read(dir.join(OPTIONS_FILE)) {
            Ok(json) => serde_json::from_slice(&json).context("the app was submitted by another version")?,
            Err(_) => Options::default(),
        };
        Ok(App { run: Some(run.clone()), ..App::read(environment, dir, Some(run.job), options)? })
    })
    .await?
}
