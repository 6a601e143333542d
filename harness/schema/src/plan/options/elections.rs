//! The options of the election benchmark.

use support::options::{OptionSpec, OptionTable, Syntax, one, parse, parse_word, word};

use crate::plan::elections::{ElectionFault, Elections, Logs};

/// The options that only `harness election` has.
pub static OPTIONS: OptionTable<Elections> = OptionTable {
    defaults: || Elections { seed: 0, trials: 100, fault: ElectionFault::Kill, logs: Logs::Equal },
    options: &[
        OptionSpec {
            name: "trials",
            syntax: Syntax::Value("N"),
            about: "Number of elections to measure",
            set: |elections, text| parse(text).map(|value| elections.trials = value),
            get: |elections| one(elections.trials),
        },
        OptionSpec {
            name: "fault",
            syntax: Syntax::OneOf(&["kill", "stop", "partition"]),
            about: "How the aggregator fails: SIGKILL and a restart, or SIGSTOP or a partition until the \
                    others have elected a new one",
            set: |elections, text| parse_word(text).map(|value| elections.fault = value),
            get: |elections| one(word(elections.fault)),
        },
        OptionSpec {
            name: "logs",
            syntax: Syntax::OneOf(&["equal", "unequal"]),
            about: "Whether all survivors have the aggregator's last log entry, or only a quorum. The \
                    others cannot win. Only for raft and raft-subset",
            set: |elections, text| parse_word(text).map(|value| elections.logs = value),
            get: |elections| one(word(elections.logs)),
        },
    ],
};
