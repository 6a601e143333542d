//! The conformance suite and the fault schedules, in memory and on disk.

replication::protocol_tests!(chain::Chain);
