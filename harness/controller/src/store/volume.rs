//! File systems that can lose power: ext4 on loop devices.
//!
//! A killed process leaves its unflushed writes in the page cache, so only a power cut shows whether a store flushes.
//! A cut shuts the file system down without committing its journal, as xfstests does. It does not tear or reorder writes.
//!
//! Nothing outlives this process and its children, however they end: the mounts are in a private mount namespace,
//! a loop device is released with its mount, and the image file has no name.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Context as _, bail, ensure};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::host::capability::{self, SYS_ADMIN};

/// The image is sparse, so it occupies only what is written.
const IMAGE_BYTES: u64 = 32 << 30;
const EXT4_IOC_SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
/// A periodic commit of the journal would save some unflushed writes by chance.
const MOUNT_OPTIONS: &str = "loop,noinit_itable,commit=3600";
/// How long killed processes may take to close their files.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
const BUSY_INTERVAL: Duration = Duration::from_millis(5);

/// Checks that this process can create volumes.
///
/// # Errors
/// Names what is missing.
pub fn check() -> anyhow::Result<()> {
    if capability::missing(&[SYS_ADMIN]).is_some() {
        bail!("power cuts need root");
    }
    File::open("/dev/loop-control").context("power cuts need loop devices: /dev/loop-control")?;
    execute(Command::new("mkfs.ext4").arg("-V")).context("power cuts need e2fsprogs")
}

/// Proves that the calling thread has a mount namespace of its own.
#[derive(Debug)]
pub(crate) struct PrivateMounts(());

impl PrivateMounts {
    /// Moves the calling thread into a new mount namespace. Only this thread, and the threads and processes that it
    /// starts later, will see the volumes.
    pub(crate) fn enter() -> anyhow::Result<Self> {
        // SAFETY: the thread still shares the file descriptors of the process.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.context("cannot create a mount namespace")?;
        execute(Command::new("mount").args(["--make-rslave", "/"]))?;
        Ok(Self(()))
    }

    /// Mounts an empty volume on the folder `dir`.
    pub(crate) fn volume(&self, dir: &Path) -> anyhow::Result<Volume> {
        let failed = || format!("cannot create a disk image in {}", dir.display());
        fs::create_dir_all(dir).with_context(failed)?;
        let image = tempfile::tempfile_in(dir).with_context(failed)?;
        image.set_len(IMAGE_BYTES).with_context(failed)?;

        let volume = Volume { image, dir: dir.into() };
        volume.format()?;
        Ok(volume)
    }
}

/// A mounted file system. Dropping it discards its content.
#[derive(Debug)]
pub(crate) struct Volume {
    image: File,
    dir: PathBuf,
}

impl Volume {
    /// Flushes everything that was written so far.
    pub(crate) fn flush(&self) -> anyhow::Result<()> {
        rustix::fs::syncfs(self.root()?).with_context(|| format!("cannot flush {}", self.dir.display()))
    }

    /// Discards all unflushed writes. The volume is unusable until [`restore_power`](Self::restore_power).
    pub(crate) fn cut_power(&self) -> anyhow::Result<()> {
        let root = self.root()?;
        // SAFETY: this request reads one u32.
        unsafe { ioctl(root, Setter::<EXT4_IOC_SHUTDOWN, u32>::new(EXT4_GOING_FLAGS_NOLOGFLUSH)) }
            .with_context(|| format!("cannot shut down {}", self.dir.display()))
    }

    /// Mounts the volume again, which replays its journal. The processes that used it must have been killed.
    pub(crate) fn restore_power(&self) -> anyhow::Result<()> {
        self.unmount_when_idle()?;
        self.mount()
    }

    /// Deletes all files.
    pub(crate) fn wipe(&self) -> anyhow::Result<()> {
        self.unmount_when_idle()?;
        self.format()
    }

    /// Opens the volume's top folder. It never returns the folder below the mount, because a shutdown of that would
    /// strike the machine's own file system.
    fn root(&self) -> anyhow::Result<File> {
        let root = File::open(&self.dir).with_context(|| format!("cannot open {}", self.dir.display()))?;
        let device = rustix::fs::fstat(&root)?.st_dev;
        let outer_device = rustix::fs::stat(self.dir.parent().unwrap_or(&self.dir))?.st_dev;
        ensure!(device != outer_device, "{} is not mounted", self.dir.display());
        Ok(root)
    }

    fn image_path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.image.as_raw_fd())
    }

    fn format(&self) -> anyhow::Result<()> {
        let options = ["-q", "-F", "-J", "size=64", "-E", "lazy_itable_init,lazy_journal_init"];
        execute(Command::new("mkfs.ext4").args(options).arg(self.image_path()))?;
        self.mount()?;
        // Configuration files may contain the run's secret.
        self.root()?.set_permissions(Permissions::from_mode(0o700))?;
        self.flush()
    }

    fn mount(&self) -> anyhow::Result<()> {
        let options = ["--no-mtab", "--no-canonicalize", "-t", "ext4", "-o", MOUNT_OPTIONS];
        execute(Command::new("mount").args(options).arg(self.image_path()).arg(&self.dir))
    }

    fn unmount_when_idle(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            match self.unmount(0) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                    thread::sleep(BUSY_INTERVAL);
                }
                done => return done.with_context(|| format!("cannot unmount {}", self.dir.display())),
            }
        }
    }

    fn unmount(&self, flags: libc::c_int) -> io::Result<()> {
        let dir = CString::new(self.dir.as_os_str().as_bytes())?;
        // SAFETY: `dir` is a C string that outlives the call.
        match unsafe { libc::umount2(dir.as_ptr(), flags) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // A mount point cannot be deleted.
        let _ = self.unmount(libc::MNT_DETACH);
    }
}

fn execute(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().display().to_string();
    // In a group of its own, so that Ctrl-C does not look like a failure of the command.
    let output = command.process_group(0).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let error_output = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    ensure!(output.status.success(), "{program} failed: {error_output}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root, loop devices and e2fsprogs"]
    fn a_power_cut_keeps_only_what_was_flushed() {
        let dir = tempfile::tempdir().unwrap();
        let volume = PrivateMounts::enter().unwrap().volume(dir.path()).unwrap();
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap_or_default();
        for text in ["first", "second"] {
            fs::write(dir.path().join("flushed"), text).unwrap();
            File::open(dir.path().join("flushed")).unwrap().sync_all().unwrap();
            fs::write(dir.path().join("cached"), text).unwrap();

            volume.cut_power().unwrap();
            volume.restore_power().unwrap();
            assert_eq!([read("flushed"), read("cached")], [text, ""]);
        }

        volume.wipe().unwrap();
        assert_eq!(read("flushed"), "");

        volume.unmount_when_idle().unwrap();
        assert!(volume.root().unwrap_err().to_string().ends_with("is not mounted"));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
