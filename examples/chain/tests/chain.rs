//! The tests that every protocol must pass.

mod defects;

replication::protocol_tests!(chain::Chain);
