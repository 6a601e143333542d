//! Packs an app for `submit`, and installs it on a machine.
//!
//! A package has the app's files, and one more with the options of the run. It travels through the
//! chunk store like a checkpoint, so no path and no link in it can leave the folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, anyhow, bail, ensure};
use indicatif::ProgressBar;
use replication::blobs::PinnedBlob;
use replication::checkpoint::{FileEntry, FileKind};
use support::private;

use super::app::{App, Environment, Options, Project};
use super::config::read_project;
use super::files::{self, Fingerprints, Listing, Origin, PROJECT_FILE};
use super::omit::{self, Reason};
use super::{git, process};
use crate::BadInput;
use crate::client::Download;
use crate::folder::{Exclude, Source, Spool, modified_ns};
use crate::jobs::{MAX_APP_BYTES, Run};

const EXCLUDE_IT: &str = "leave it out with --exclude";
const NAME_AN_APP: &str = "name an app's folder, or a file that `flwr build` has written";
const OPTIONS_FILE: &str = ".submission.json";
/// The maximum number of files of an app.
const MAX_FILES: usize = 20_000;
/// The folder, inside a machine's state folder, that has the installed apps.
const APPS_FOLDER: &str = "apps";

/// How the files of an app's folder are chosen.
pub(crate) struct Selection {
    /// The interpreter whose Flower chooses them.
    pub(crate) python: PathBuf,
    /// Further files and folders, as normalized paths from the top of the folder.
    pub(crate) include: Vec<PathBuf>,
    pub(crate) exclude: Exclude,
}

/// A copy of an app, ready to be sent.
pub(crate) struct Package {
    pub(crate) source: Arc<Source>,
    pub(crate) project: Project,
    pub(crate) contents: Contents,
}

/// What a package has of an app's folder.
#[derive(Default)]
pub(crate) struct Contents {
    /// The size of each file in bytes.
    pub(crate) files: BTreeMap<PathBuf, u64>,
    pub(crate) left_out: BTreeMap<PathBuf, Reason>,
}

impl Contents {
    /// Fails if nothing is sent of the file or folder `included`.
    fn check_included(&self, included: &Path) -> anyhow::Result<()> {
        if self.files.keys().any(|path| path.starts_with(included)) {
            return Ok(());
        }

        let option = format!("--include {}", included.display());
        match self.left_out.iter().find(|(path, _)| included.starts_with(path) || path.starts_with(included))
        {
            Some((_, Reason::Ignored)) => {
                bail!("{option}: git ignores its files; name each one that is to be sent")
            }
            Some((_, reason)) => {
                bail!("{option}: it is left out ({reason}); copy it to the machines yourself")
            }
            None => bail!("{option}: the app has no such file; give its path from the app's folder"),
        }
    }
}

impl Package {
    /// Packs the folder or the Flower App Bundle (FAB) at `app`.
    ///
    /// # Errors
    /// [`BadInput`] if it is not a valid app, or if `options` do not fit it.
    pub(crate) fn new(app: &Path, selection: &Selection, options: &Options) -> anyhow::Result<Self> {
        let invalid = |error: anyhow::Error| BadInput(format!("{}: {error:#}", app.display()));
        let mut packer = Packer::new()?;
        packer.add_app(app, selection).map_err(invalid)?;
        selection
            .include
            .iter()
            .try_for_each(|path| packer.contents.check_included(path))
            .map_err(invalid)?;
        let table = packer.project_table().map_err(invalid)?;

        let Packer { mut spool, contents, fingerprints, .. } = packer;
        let listed = contents.files.keys().cloned().collect();
        let project =
            Project::new(table, Origin::Known(&fingerprints), listed, None, &options.overrides, None)?;

        let json = serde_json::to_vec(options)?;
        spool.add(&new_entry(OPTIONS_FILE, json.len() as u64), &json[..])?;
        Ok(Self { source: Arc::new(spool.finish()?), project, contents })
    }
}

/// Reads a Flower App Bundle (FAB), which is a zip archive, as `submit` does.
///
/// # Errors
/// The archive is damaged or too large, or one of its entries is a link or leaves the folder.
pub fn check_bundle(bundle: impl Read + Seek) -> anyhow::Result<()> {
    Packer::new()?.add_bundle(bundle, &Exclude::default())
}

struct Packer {
    spool: Spool,
    contents: Contents,
    fingerprints: Fingerprints,
    project_file: Option<Vec<u8>>,
}

impl Packer {
    fn new() -> anyhow::Result<Self> {
        Ok(Self {
            spool: Spool::new().context("cannot create a temporary file")?,
            contents: Contents::default(),
            fingerprints: Fingerprints::new(),
            project_file: None,
        })
    }

    fn add_app(&mut self, app: &Path, selection: &Selection) -> anyhow::Result<()> {
        if app.is_dir() {
            return self.add_folder(&app.canonicalize()?, selection);
        }
        let bundle =
            File::open(app).map_err(|error| anyhow!("it cannot be read ({error}); {NAME_AN_APP}"))?;
        self.add_bundle(bundle, &selection.exclude)
    }

    /// Adds the app in the canonical folder `root`. Links become copies.
    fn add_folder(&mut self, root: &Path, selection: &Selection) -> anyhow::Result<()> {
        ensure!(root.join(PROJECT_FILE).is_file(), "it has no {PROJECT_FILE}; {NAME_AN_APP}");
        // Flower's own error would not name the file or the cause.
        read_project(&root.join(PROJECT_FILE)).map_err(anyhow::Error::msg)?;

        let bundle = process::bundle(&selection.python, root)?;
        let Listing { files, left_out } = select(root, &bundle.files, selection)?;
        self.contents.left_out = left_out;

        let entries = files.iter().map(|path| describe(root, path, &files));
        let entries = entries.collect::<anyhow::Result<Vec<_>>>()?;
        check_limits(&entries)?;

        for entry in &entries {
            if entry.path == PROJECT_FILE {
                let rewritten = FileEntry { bytes: bundle.project.len() as u64, ..entry.clone() };
                self.add_file(&rewritten, bundle.project.as_bytes())?;
                continue;
            }
            let mut add = || self.add_file(entry, File::open(root.join(&entry.path))?);
            add().map_err(|error| anyhow!("{} cannot be copied ({error}); {EXCLUDE_IT}", entry.path))?;
        }
        Ok(())
    }

    fn add_bundle(&mut self, bundle: impl Read + Seek, exclude: &Exclude) -> anyhow::Result<()> {
        let mut archive =
            zip::ZipArchive::new(bundle).ok().with_context(|| format!("it is not a FAB; {NAME_AN_APP}"))?;
        ensure!(archive.len() < MAX_FILES, "it has {MAX_FILES} files or more");

        let mut left_bytes = MAX_APP_BYTES;
        for index in 0..archive.len() {
            let file = archive.by_index(index)?;
            let name = String::from_utf8_lossy(file.name_raw()).into_owned();
            let path = Path::new(&name);
            let is_inside = path.components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(
                is_inside && !file.is_symlink(),
                "its entry {name:?} is a link or leaves the app's folder"
            );
            if file.is_dir() {
                continue;
            }
            if let Some(reason) =
                omit::by_name(path, false).or(exclude.matches(path).then_some(Reason::Excluded))
            {
                self.contents.left_out.insert(path.into(), reason);
                continue;
            }

            let entry = new_entry(&name, file.size());
            left_bytes = left_bytes
                .checked_sub(entry.bytes)
                .with_context(|| format!("it exceeds {MAX_APP_BYTES} bytes"))?;
            self.add_file(&entry, file).with_context(|| format!("its entry {name:?} cannot be extracted"))?;
        }
        Ok(())
    }

    fn add_file(&mut self, entry: &FileEntry, mut content: impl Read) -> anyhow::Result<()> {
        let path = PathBuf::from(&entry.path);
        let head = files::read_head(entry, &mut content)?;
        if files::is_credential(entry, &head) {
            self.contents.left_out.insert(path, Reason::Credential);
            return Ok(());
        }

        self.spool.add(entry, head.as_slice().chain(content))?;
        self.contents.files.insert(path, entry.bytes);
        self.fingerprints.insert(entry.path.clone(), files::fingerprint(entry, &head));
        if entry.path == PROJECT_FILE {
            self.project_file = Some(head);
        }
        Ok(())
    }

    fn project_table(&self) -> anyhow::Result<toml::Table> {
        if let Some(reason) = self.contents.left_out.get(Path::new(PROJECT_FILE)) {
            bail!("a {reason} pattern leaves out {PROJECT_FILE}, which every app needs; change the pattern");
        }
        let Some(bytes) = &self.project_file else { bail!("it has no {PROJECT_FILE}; {NAME_AN_APP}") };

        let text = common::text::decode(bytes)
            .map_err(|error| anyhow!("{PROJECT_FILE} cannot be read ({error})"))?;
        common::text::parse_toml(&text)
            .map_err(|problem| anyhow!("{PROJECT_FILE} is not valid TOML ({problem})"))
    }
}

/// Lists what to send of the canonical folder `root`, of which Flower packs the files `bundled`.
fn select(root: &Path, bundled: &[PathBuf], selection: &Selection) -> anyhow::Result<Listing> {
    let Selection { include, exclude, .. } = selection;
    let with_parents: BTreeSet<&Path> =
        bundled.iter().chain(include).flat_map(|path| path.ancestors()).collect();
    let omits = |path: &Path| {
        if exclude.matches(path) {
            return Some(Reason::Excluded);
        }
        let is_chosen = with_parents.contains(path) || include.iter().any(|folder| path.starts_with(folder));
        (!is_chosen).then_some(Reason::NotBundled)
    };
    let mut listing = files::list(root, omits)?;

    let mut ignored = git::ignored(root, &listing.files)?;
    ignored.retain(|path| !include.contains(path));
    listing.files.retain(|path| !ignored.contains(path));
    listing.left_out.extend(ignored.into_iter().map(|path| (path, Reason::Ignored)));
    Ok(listing)
}

/// Returns the entry of a file that is created now.
fn new_entry(path: &str, bytes: u64) -> FileEntry {
    let modified_ns = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
    FileEntry { path: path.into(), bytes, kind: FileKind::File, modified_ns }
}

/// Returns the entry of `path`, which is one of the sorted `files` of the app in `root`.
fn describe(root: &Path, path: &Path, files: &[PathBuf]) -> anyhow::Result<FileEntry> {
    // A link must not bring in a file that is left out, such as a key.
    let is_listed = |target: &PathBuf| {
        target.strip_prefix(root).is_ok_and(|own| files.binary_search(&own.into()).is_ok())
    };
    let Some(target) = root.join(path).canonicalize().ok().filter(is_listed) else {
        bail!("{} is a link, and not to a file of the app; {EXCLUDE_IT}", path.display());
    };

    let metadata = target.metadata()?;
    Ok(FileEntry {
        path: path.to_str().with_context(|| format!("{} is not UTF-8; {EXCLUDE_IT}", path.display()))?.into(),
        bytes: metadata.len(),
        kind: if metadata.mode() & 0o100 == 0 { FileKind::File } else { FileKind::Executable },
        modified_ns: modified_ns(&metadata),
    })
}

fn check_limits(entries: &[FileEntry]) -> anyhow::Result<()> {
    let Some(largest) = entries.iter().max_by_key(|entry| entry.bytes) else { return Ok(()) };
    let bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
    ensure!(
        bytes < MAX_APP_BYTES && entries.len() < MAX_FILES,
        "it has {} files with {bytes} bytes, and the limits are {MAX_FILES} and {MAX_APP_BYTES}; its largest file \
         is {}. Keep data on the machines, and {EXCLUDE_IT}",
        entries.len(),
        largest.path
    );
    Ok(())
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
            private::ensure_dir(&apps)?;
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
