//! An anonymous network namespace. Only a descriptor in this process and the processes inside keep it alive.
//! Once they are gone, the kernel removes it with all its interfaces.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};

use rustix::process::{DumpableBehavior, getegid, geteuid, set_dumpable_behavior};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

/// A network namespace held by this process.
#[derive(Debug)]
pub struct Namespace(OwnedFd);

impl Namespace {
    /// Creates a namespace whose loopback interface is down.
    ///
    /// # Errors
    /// If the OS refuses, for example without root.
    pub fn new() -> io::Result<Self> {
        // Namespaces are per thread. Use a temporary thread, so that no other thread changes its namespace.
        in_a_thread(|| {
            // SAFETY: only the network namespace is unshared, and only for this new thread. The thread still
            // shares the file descriptors of the process.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
            Ok(Self(File::open("/proc/thread-self/ns/net")?.into()))
        })
    }

    /// Runs `work` inside the namespace, on a new thread.
    ///
    /// # Errors
    /// If the namespace cannot be entered or `work` fails.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        in_a_thread(|| {
            enter(&self.0)?;
            work()
        })
    }

    /// Returns a path by which a child of this process can refer to the namespace.
    #[must_use]
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Returns a descriptor that a child can pass to [`enter`] between fork and exec.
    ///
    /// # Errors
    /// If the process has no descriptor left.
    pub fn handle(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }
}

/// Makes this process the root of a new user namespace, as `unshare --map-root-user` does. It may then create network
/// namespaces, but gains no right over the rest of the machine.
///
/// # Errors
/// If the system allows no user namespaces, or this process has several threads.
pub fn enter_user_namespace() -> io::Result<()> {
    let uid = geteuid().as_raw();
    let gid = getegid().as_raw();
    // SAFETY: the file descriptors are not unshared.
    unsafe { unshare_unsafe(UnshareFlags::NEWUSER) }?;

    // The files in /proc of a program with file capabilities belong to root. It has just lost those capabilities, so
    // the files need no such protection any more.
    set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {gid} 1"))
}

/// Moves the calling thread into a namespace. This is a single system call, so it is safe between fork and
/// exec.
///
/// # Errors
/// If the system refuses.
pub fn enter(handle: &OwnedFd) -> io::Result<()> {
    Ok(move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network))?)
}

fn in_a_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        worker.join().unwrap_or_else(|_| Err(io::Error::other("a thread of a namespace panicked")))
    })
}
