//! What the programs `checkpoint-store` and `harness` share, so that `harness` can be built without the daemon.

#[cfg(target_pointer_width = "64")]
pub mod allocator;
pub mod cell;
pub mod child;
pub mod flower;
pub mod proxy;
pub mod size;
pub mod text;
pub mod user;

/// Makes the allocator of the module `allocator` the program's global allocator. Does nothing on 32-bit targets.
#[macro_export]
macro_rules! use_allocator {
    () => {
        #[cfg(target_pointer_width = "64")]
        #[global_allocator]
        static ALLOCATOR: $crate::allocator::Allocator = $crate::allocator::Allocator;

        /// Configures the allocator from `.init_array`, because Rust's runtime may allocate before `main`.
        #[cfg(target_pointer_width = "64")]
        #[used]
        #[unsafe(link_section = ".init_array")]
        static BEFORE_MAIN: extern "C" fn() = $crate::allocator::before_main;
    };
}
