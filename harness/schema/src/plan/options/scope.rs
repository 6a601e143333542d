//! Says to whom an option belongs when stores are compared.

/// What a difference in an option means for a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The job, the network or the faults. Runs that differ in it answer different questions.
    Job,
    /// A condition that all stores share, such as a timer. It is resolved once for a setting.
    Shared,
    /// A choice of one store, which is what a comparison is about.
    Store,
    /// Repetitions of the same run may differ in it.
    Incidental,
}

/// The options of one table whose scope is not that of the table.
pub type Exceptions = &'static [(Scope, &'static [&'static str])];
