//! Definitions common to all results folders: the layout version, and the flattening of a summary into
//! columns. No I/O.

use std::collections::BTreeMap;

use serde_json::Value;

/// Version of the file formats in a results folder. Reports refuse a folder with a different version.
pub const LAYOUT: u32 = 1;
/// File name of the trained model in a results folder.
pub const MODEL: &str = "model.safetensors";

/// Flattens a summary into column names and values. Names of nested fields are joined by `_`.
#[must_use]
pub fn figures_of(summary: &Value) -> BTreeMap<String, String> {
    let mut figures = BTreeMap::new();
    flatten(String::new(), summary, &mut figures);
    figures
}

fn flatten(name: String, value: &Value, into: &mut BTreeMap<String, String>) {
    let Value::Object(fields) = value else {
        into.insert(name, plain(value));
        return;
    };
    for (field, value) in fields {
        let name = if name.is_empty() { field.clone() } else { format!("{name}_{field}") };
        flatten(name, value, into);
    }
}

/// Formats a value for CSV: null is empty, and list items are separated by spaces.
#[must_use]
pub fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(plain).collect::<Vec<_>>().join(" "),
        value => value.to_string(),
    }
}
