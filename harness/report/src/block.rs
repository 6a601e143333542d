//! The content of a report, independent of the output format.

use crate::draw::Figure;

/// A piece of a report. In text, backticks enclose code.
#[derive(Debug)]
pub enum Block {
    Heading(String),
    Paragraph(String),
    /// Small print, such as how a table was computed.
    Note(String),
    Warning(String),
    List(Vec<String>),
    /// Questions, each with its answer.
    Answers(Vec<(String, String)>),
    Table(Table),
    Figure(Figure),
}

impl Block {
    pub(crate) fn is_same_figure(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Figure(a), Self::Figure(b)) if a.id == b.id)
    }
}

/// A table of text. A cell may have several lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// May be empty.
    pub title: String,
    pub head: Vec<String>,
    pub rows: Vec<Vec<String>>,
    /// The row and column of each cell that is marked as the best.
    pub best: Vec<(usize, usize)>,
}

impl Table {
    /// Returns a table without rows.
    pub fn new<'a>(title: &str, head: impl IntoIterator<Item = &'a str>) -> Self {
        Self { title: title.into(), head: head.into_iter().map(str::to_owned).collect(), ..Self::default() }
    }
}
