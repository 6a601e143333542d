//! A table of text, independent of the output format.

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    pub title: String,
    pub head: Vec<String>,
    pub rows: Vec<Vec<String>>,
    /// The row and column of each cell that is emphasized as the best.
    pub best: Vec<(usize, usize)>,
    /// Explains how the values were computed.
    pub note: String,
}
