//! Parses the two formats of availability traces, which docs/NETWORKS.md describes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use crate::input::{Object, opens_with, parse_json, parse_ms, quoted, table_lines};

/// What spreadsheets put between cells.
const DELIMITERS: [u8; 3] = *b",;\t";
/// The start of the line that tells Excel the delimiter.
const DELIMITER_HINT: &str = "sep=";
const COLUMNS: &str = "MILLISECONDS,add|remove,NAME";
const SECONDS_PER_DAY: f64 = 86_400.0;
/// Enough for days since 1970, and far less than seconds since then.
const MAX_DAYS: f64 = 100_000.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Arrives,
    Departs,
    Fails,
    Recovers,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Event {
    pub(super) at_s: f64,
    pub(super) step: Step,
    pub(super) machine: String,
}

/// Returns the events of a trace in the order of their times.
pub(super) fn parse(text: &str) -> Result<Vec<Event>, String> {
    if text.trim_start().starts_with('{') {
        return Err("outages must be one JSON list, as in [{...}, {...}]".into());
    }
    if opens_with(text, '[') { parse_outages(text) } else { parse_spot(text) }
}

/// A row of a table that is not empty.
struct Row {
    line: usize,
    /// Trimmed, and without empty cells at the end.
    cells: Vec<String>,
}

impl Row {
    fn step(&self) -> Option<Step> {
        match self.cells.get(1)?.to_ascii_lowercase().as_str() {
            "add" => Some(Step::Arrives),
            "remove" => Some(Step::Departs),
            _ => None,
        }
    }

    /// Returns whether the row names the columns, and the first as a time that can be in milliseconds.
    fn is_header(&self) -> bool {
        let heading = self.cells[0].to_ascii_lowercase();
        let mut words = heading.split(|c: char| !c.is_alphanumeric());
        let is_time = matches!(heading.as_str(), "t" | "time" | "timestamp")
            || words.any(|word| word == "ms" || word.starts_with("milli"));
        is_time && self.step().is_none()
    }

    fn event(&self) -> Result<Event, String> {
        let (time, machine) = match &self.cells[..] {
            [time, _, machine] => (time, machine),
            [_, _] if self.step().is_some() => return Err("the machine has no name".into()),
            cells => {
                let shown = quoted(&cells.join(","));
                return Err(format!("expected the 3 columns {COLUMNS}, but {shown} has {}", cells.len()));
            }
        };
        let Some(step) = self.step() else {
            return Err(format!("expected {COLUMNS}, but found {}", quoted(&self.cells.join(","))));
        };

        let at_ms = parse_ms(time)?;
        Ok(Event { at_s: at_ms as f64 / 1e3, step, machine: machine.clone() })
    }
}

fn rows(text: &str, delimiter: u8) -> Result<Vec<Row>, String> {
    // The reader counts no line that it skips, so it gets only lines with content.
    let lines = table_lines(text).filter(|(_, line)| !line.starts_with(DELIMITER_HINT));
    let (numbers, table): (Vec<usize>, String) =
        lines.map(|(number, line)| (number, format!("{line}\n"))).unzip();
    let mut reader = csv::ReaderBuilder::new();
    reader.has_headers(false).flexible(true).delimiter(delimiter);

    let mut rows = Vec::new();
    for (line, record) in numbers.into_iter().zip(reader.from_reader(table.as_bytes()).into_records()) {
        let record = record.map_err(|error| format!("line {line}: {error}"))?;
        if record.as_slice().contains('\n') {
            return Err(format!("line {line}: a quote is not closed"));
        }

        let mut cells: Vec<String> = record.iter().map(|cell| cell.trim().to_owned()).collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        rows.extend((!cells.is_empty()).then_some(Row { line, cells }));
    }
    Ok(rows)
}

/// Parses a table of [`COLUMNS`], the format of the spot-instance traces of the Bamboo project.
fn parse_spot(text: &str) -> Result<Vec<Event>, String> {
    let finds_steps =
        |delimiter: &u8| rows(text, *delimiter).is_ok_and(|rows| rows.iter().any(|row| row.step().is_some()));
    let delimiter = DELIMITERS.into_iter().find(finds_steps).unwrap_or(b',');
    let rows = rows(text, delimiter)?;
    let headers = usize::from(rows.first().is_some_and(Row::is_header));

    let mut events = Vec::<Event>::new();
    let mut is_present = BTreeMap::new();
    for row in &rows[headers..] {
        let refuse = |problem: String| format!("line {}: {problem}", row.line);
        let event = row.event().map_err(refuse)?;
        if events.last().is_some_and(|last| last.at_s > event.at_s) {
            return Err(refuse("times must not decrease; sort the rows by time".into()));
        }

        let arrives = event.step == Step::Arrives;
        if is_present.insert(event.machine.clone(), arrives).unwrap_or(false) == arrives {
            let state = if arrives { "already" } else { "not" };
            return Err(refuse(format!("{} is {state} present", event.machine)));
        }
        events.push(event);
    }
    Ok(events)
}

/// Parses the starts and ends of outages, in the format of the InfiniteHBD fault trace. Every machine in it is
/// present from the start.
fn parse_outages(text: &str) -> Result<Vec<Event>, String> {
    let list: Vec<&RawValue> = parse_json(text)?;
    let events = list.into_iter().map(|raw| parse_outage(&Object::parse(text, raw)?));
    let mut events: Vec<Event> = events.collect::<Result<_, _>>()?;

    // If an outage starts and ends at the same time, sort its start before its end.
    events.sort_by(|a, b| {
        a.at_s.total_cmp(&b.at_s).then((a.step == Step::Recovers).cmp(&(b.step == Step::Recovers)))
    });
    let mut seen = BTreeSet::new();
    let machines = events.iter().filter(|event| seen.insert(&event.machine));
    let arrivals: Vec<Event> = machines
        .map(|event| Event { at_s: 0.0, step: Step::Arrives, machine: event.machine.clone() })
        .collect();
    Ok([arrivals, events].concat())
}

fn parse_outage(outage: &Object) -> Result<Event, String> {
    let machine = outage.name("node_id")?;
    let at_days = outage.number("event_time", 0.0, MAX_DAYS).map_err(|problem| problem + ", in days")?;
    let at_days = at_days.ok_or_else(|| outage.locate("event_time is missing or null"))?;

    let kind = outage.name("event_type")?;
    let step = match kind.to_ascii_lowercase().as_str() {
        "fault_start" => Step::Fails,
        "fault_end" => Step::Recovers,
        _ => {
            let problem = format!("event_type is {}, but must be fault_start or fault_end", quoted(&kind));
            return Err(outage.locate(problem));
        }
    };
    Ok(Event { at_s: at_days * SECONDS_PER_DAY, step, machine })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_read_as_spreadsheets_and_scripts_save_it() {
        let event = |at_s, step| Event { at_s, step, machine: "a".into() };
        for text in [
            "0,add,a\n12000,remove,a",
            "\"0\",\"add\",\"a\"\n12000,\"remove\",\"a\"\n",
            "0;add;a\r\n12000,0;remove;a\r\n;;\r\n",
            "sep=;\n0;add;a\n12000;remove;a\n",
            "0\tadd\ta\n12000\tremove\ta\n",
            "0,\tadd,\ta\n\n,,\n12000.0 , Remove , a,,\n",
            "# spot\nTime (ms),event,node\n0,add,a\n1.2E+04,remove,a\n",
        ] {
            assert_eq!(
                parse(text),
                Ok(vec![event(0.0, Step::Arrives), event(12.0, Step::Departs)]),
                "{text:?}"
            );
        }
    }

    #[test]
    fn a_machine_is_the_same_however_its_id_is_written() {
        let outages = ["7", "7.0", "\"7\"", "\" 7\""]
            .map(|id| format!(r#"{{"node_id": {id}, "event_time": "0.5", "event_type": "fault_start"}}"#));
        let events = parse(&format!("[{}]", outages.join(","))).unwrap();
        assert_eq!(events.iter().filter(|event| event.step == Step::Arrives).count(), 1);
    }

    #[test]
    fn an_invalid_trace_is_refused_with_its_line_and_cause() {
        let outage = |id: &str, time: &str, kind: &str| {
            format!("[\n{{\"node_id\": {id}, \"event_time\": {time}, \"event_type\": \"{kind}\"}}]")
        };
        for (text, expected) in [
            ("0,add,a\n0,join,b\n", "line 2: expected MILLISECONDS,add|remove,NAME, but found \"0,join,b\""),
            ("seconds,event,node\n0,add,a\n", "line 1: expected MILLISECONDS"),
            ("0,add,a\n\n# b\n0,add,b,c\n", "line 4: expected the 3 columns"),
            ("0;add;a\n12.000;add;b\n", "line 2: the time \"12.000\" may have a thousands separator"),
            ("0,add,\"a\n0,add,b\n", "line 1: a quote is not closed"),
            ("0,add,a\n#N/A,add,b\n", "line 2: the time \"#N/A\""),
            ("// outages\n[]", "line 1 column 1, at \"// outages\""),
            ("5,add,a\n4,add,b\n", "line 2: times"),
            ("0,add,a\n\n1,remove,b\n", "line 3: b is not present"),
            ("0,add,a\n1,add,a\n", "line 2: a is already present"),
            ("0,add,a\n0,add,\n", "line 2: the machine has no name"),
            (&outage("null", "1", "fault_end"), "line 2: node_id is missing, null or empty"),
            (&outage("\"\"", "1", "fault_end"), "line 2: node_id is missing, null or empty"),
            (&outage("[1]", "1", "fault_end"), "line 2: node_id must be"),
            (&outage("1", "1700000000", "fault_end"), "in days"),
            (&outage("1", "1", "down"), "line 2: event_type is \"down\""),
            ("[\n{", "not valid JSON"),
            ("{}\n{}\n", "one JSON list"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
