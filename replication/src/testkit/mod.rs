//! Tests for any store, and an in-process store for the tests of applications.

#[cfg(feature = "conformance")]
pub mod cluster;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "conformance")]
pub mod faults;
#[cfg(feature = "conformance")]
pub mod flushes;
#[cfg(feature = "conformance")]
mod loopback;
pub mod memory;
#[cfg(feature = "conformance")]
pub mod replacement;
#[cfg(feature = "conformance")]
pub mod solo;

#[cfg(feature = "conformance")]
pub use self::cluster::TestCluster;

/// Defines the conformance suite, the fault schedules and the tests of flushes, wiped disks and changing members for the
/// protocol with the [`Options`](crate::backend::Options) `$options`, on five nodes with and without disks. The calling crate
/// needs `tokio` with its `macros` feature.
#[cfg(feature = "conformance")]
#[macro_export]
macro_rules! protocol_tests {
    ($options:expr) => {
        fn five_nodes(seed: u64) -> $crate::StoreConfig {
            $crate::testkit::cluster::five_nodes($options, seed)
        }

        mod conformance_in_memory {
            $crate::conformance_suite!(
                #[tokio::test(start_paused = true)]
                $crate::testkit::cluster::for_conformance(super::five_nodes(1)).start().await
            );
        }

        mod conformance_on_disk {
            $crate::conformance_suite!(
                #[tokio::test(start_paused = true)]
                $crate::testkit::cluster::for_conformance(super::five_nodes(1)).with_disks().start().await
            );
        }

        $crate::fault_schedules!(faults_in_memory, |seed| $crate::testkit::faults::in_memory(five_nodes(
            seed
        )));
        $crate::fault_schedules!(faults_on_disk, |seed| $crate::testkit::faults::on_disk(five_nodes(seed)));
        $crate::flush_tests!(flushes, five_nodes(1));
        $crate::replacement_tests!(replacement, five_nodes(1));

        #[test]
        fn acknowledged_checkpoints_survive_blackouts() {
            use $crate::testkit::faults::{Kinds, gated, on_disk, schedules};

            let test = "acknowledged_checkpoints_survive_blackouts";
            schedules(test, Kinds::Blackouts, gated(200), |seed| on_disk(five_nodes(seed)));
        }

        #[test]
        fn members_change_under_faults() {
            use $crate::testkit::faults::{member_schedules, on_disk};

            member_schedules("members_change_under_faults", |seed| on_disk(five_nodes(seed)));
        }
    };
}
