//! Saves the clients' operations while the load runs.

use std::fs::File;

use workloads::keyvalue::history::{Log, Operation};

/// The operations that clients have performed, in memory and in a table.
#[derive(Debug)]
pub struct History {
    /// The log that clients append to.
    pub log: Log,
    /// Every operation that [`save`](Self::save) has taken from the log.
    pub operations: Vec<Operation>,
    table: csv::Writer<File>,
}

impl History {
    #[must_use]
    pub fn new(table: csv::Writer<File>) -> Self {
        Self { log: Log::default(), operations: Vec::new(), table }
    }

    /// Appends the operations since the last call to the table.
    ///
    /// # Errors
    /// If the table cannot be written. The operations are still kept in memory.
    pub fn save(&mut self) -> csv::Result<()> {
        let new = self.log.take();
        self.operations.extend_from_slice(&new);
        new.iter().try_for_each(|operation| self.table.serialize(operation))?;
        Ok(self.table.flush()?)
    }
}
