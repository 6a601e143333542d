//! The users of this machine.

use std::ffi::{CStr, CString, c_char, c_int};
use std::fmt;
use std::mem::MaybeUninit;
use std::str::FromStr;

/// The user id of root.
pub const ROOT_UID: u32 = 0;
/// Room for the texts of one entry of the user database.
const ENTRY_BYTES: usize = 16 * 1024;

/// A user of this machine. Creating one may block, because the user database can be on the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The login name, or the user id if there is none.
    name: String,
}

/// Returns the effective user id of this process.
#[must_use]
pub fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Returns whether `uid` is root or the user of this process, who can both do all that this process can.
#[must_use]
pub fn is_own_or_root(uid: u32) -> bool {
    uid == ROOT_UID || uid == own_uid()
}

impl User {
    /// Looks up the user with this id.
    #[must_use]
    pub fn from_uid(uid: u32) -> Self {
        // SAFETY: `look_up` passes valid pointers, and a buffer of `ENTRY_BYTES`.
        let found = look_up(|entry, texts, result| unsafe {
            libc::getpwuid_r(uid, entry, texts, ENTRY_BYTES, result)
        });
        found.unwrap_or_else(|| Self { uid, name: uid.to_string() })
    }
}

impl FromStr for User {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const UNKNOWN: &str = "there is no such user; use a login name or a user id";

        if let Ok(uid) = text.parse() {
            return Ok(Self::from_uid(uid));
        }

        let name = CString::new(text).map_err(|_| UNKNOWN)?;
        // SAFETY: `look_up` passes valid pointers and a buffer of `ENTRY_BYTES`, and `name` outlives the call.
        let found = look_up(|entry, texts, result| unsafe {
            libc::getpwnam_r(name.as_ptr(), entry, texts, ENTRY_BYTES, result)
        });
        found.ok_or(UNKNOWN)
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Returns the user that `query` finds, which works like `getpwuid_r(3)`.
fn look_up(
    query: impl FnOnce(*mut libc::passwd, *mut c_char, *mut *mut libc::passwd) -> c_int,
) -> Option<User> {
    let mut entry = MaybeUninit::uninit();
    let mut texts = vec![0; ENTRY_BYTES];
    let mut result = std::ptr::null_mut();
    query(entry.as_mut_ptr(), texts.as_mut_ptr(), &raw mut result);

    // SAFETY: `result` is null, or points to `entry`, which the call has filled.
    let found = unsafe { result.as_ref() }?;
    // SAFETY: the name is a C string inside `texts`.
    let name = unsafe { CStr::from_ptr(found.pw_name) };
    Some(User { uid: found.pw_uid, name: name.to_string_lossy().into() })
}
