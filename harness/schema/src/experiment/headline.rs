//! The parts of a definition that select the main results for a report.

use serde::{Deserialize, Serialize};

/// Where the number goes in the [answer](Question::answer) to a question.
pub const PLACEHOLDER: &str = "{}";

/// A quantity that a report computes from the trials of a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    Finished,
    CheckpointsLost,
    JobTime,
    TimeAdded,
    Round,
    Put,
    Unsafe,
    Retrained,
    Detection,
    Recovery,
    ConfiguredWait,
    NeedlessElections,
    Accuracy,
    SameModel,
    ReachedTarget,
    TimeToTarget,
    BytesToTarget,
    Requests,
    LatencyP50,
    LatencyP99,
    LongestGap,
    TotalTraffic,
    TrafficAdded,
    BytesPerRound,
    IdleBytes,
    BytesPerCheckpoint,
    BytesPerFailure,
    BusiestNode,
    Memory,
    AppMemory,
    Disk,
    DiskWrites,
    ProcessorTime,
}

/// What opens the experiment's report, instead of the table of all results.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Headline {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub questions: Vec<Question>,
    /// The settings of a bar chart of the metrics in `show`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub figure: Vec<String>,
    /// The settings whose accuracy is drawn against time and traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub curves: Vec<String>,
    /// The settings that vary two numeric options, over which a map shows who wins: the first store or another one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub winners: Vec<String>,
    /// The settings that test such verdicts: at further named points beside the first, or at drawn ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flips: Vec<String>,
    /// The settings whose idle traffic and needless elections are drawn against the recovery time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failover: Vec<String>,
    /// The columns of a table with a row for each store.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<Column>,
    /// The stores of that table; all but the baseline if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<String>,
}

/// A question, which the report answers with measured numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    pub ask: String,
    /// A sentence with a [`PLACEHOLDER`] for each of `numbers`. It must be true whatever they are.
    pub answer: String,
    pub numbers: Vec<Number>,
}

/// One store's value of a metric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Number {
    /// The [label](super::Setting::label) of a point.
    pub at: String,
    pub metric: Metric,
    pub store: String,
    /// Makes the number the change from this store's value.
    pub against: Option<String>,
}

/// Every store's value of a metric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Column {
    pub name: String,
    /// The [label](super::Setting::label) of a point.
    pub at: String,
    pub metric: Metric,
}
