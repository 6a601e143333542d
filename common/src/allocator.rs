//! The memory allocator and its settings. They are the same for every node, whether `checkpoint-store` or
//! `harness` started it.
//!
//! Nodes use mimalloc because even a small request makes dozens of allocations. With glibc's allocator, these
//! take a fifth of the processor time in the key-value benchmark. The `MIMALLOC_*` environment variables
//! override the options that are set here.

use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_long;
use std::sync::atomic::{AtomicBool, Ordering};

use mimalloc::MiMalloc;
use mimalloc::sys::{mi_option_arena_eager_commit, mi_option_purge_delay, mi_option_set_default};

/// How long mimalloc keeps freed memory for reuse. Without this delay, every new stream buffer causes page
/// faults, and small operations cost a fifth more processor time.
const PURGE_DELAY_MS: c_long = 100;
/// Freed blocks above this size are returned to the system at once. mimalloc only releases memory during
/// later calls, so an idle node would otherwise keep the memory of a freed model.
const LARGE_BYTES: usize = 2 << 20;
/// The alignment of the memory ranges that are returned to the system. `madvise` needs whole pages, and 64
/// KiB is a multiple of the page size on every supported platform.
const PAGE_BYTES: usize = 64 << 10;

static IS_NODE: AtomicBool = AtomicBool::new(false);

/// The global allocator of the `checkpoint-store` and `harness` programs.
#[derive(Debug)]
pub struct Allocator;

/// Makes mimalloc commit memory on demand, which saves an idle node 20 to 30 MB of huge pages. This works
/// only before the first allocation, so a program must call the function from its `.init_array` section.
pub extern "C" fn before_main() {
    // SAFETY: this only stores a number, and no other thread exists yet.
    unsafe { mi_option_set_default(mi_option_arena_eager_commit, 0) };
}

/// Makes this process return freed memory to the system promptly.
///
/// # Safety
/// No other thread may be running: mimalloc's options are not synchronised.
pub unsafe fn configure_for_node() {
    // SAFETY: this only stores a number, and the caller rules out concurrent readers.
    unsafe { mi_option_set_default(mi_option_purge_delay, PURGE_DELAY_MS) };
    IS_NODE.store(true, Ordering::Relaxed);
}

// SAFETY: all calls are forwarded to mimalloc unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() > LARGE_BYTES && IS_NODE.load(Ordering::Relaxed) {
            let skipped = block.addr().next_multiple_of(PAGE_BYTES) - block.addr();
            let length = (layout.size() - skipped) / PAGE_BYTES * PAGE_BYTES;
            // SAFETY: these whole pages lie within the block, which is still ours and whose content is no
            // longer needed.
            unsafe { libc::madvise(block.add(skipped).cast(), length, libc::MADV_DONTNEED) };
        }
        // SAFETY: the caller's contract is the same.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}
