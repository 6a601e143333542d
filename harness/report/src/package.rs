//! `harness describe`: describes recorded results as a data package (datapackage.org, version 1) for archives
//! and other tools. Lists each file with its size and checksum, and each table with its columns.
//!
//! Column descriptions are taken from docs/RESULTS.md, so that they are maintained in one place.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;

use anyhow::Context as _;
use schema::exit::Usage;
use schema::files;
use serde::Serialize;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

/// Name of the file that `harness describe` writes into the described folder.
pub const FILE: &str = "datapackage.json";
const DOCUMENT: &str = include_str!("../../../docs/RESULTS.md");
/// The first column of tables that hold the rows of many trials.
const TRIAL: &str = "trial";

/// The entry for one file in datapackage.json.
#[derive(Debug, Serialize)]
struct Resource {
    name: String,
    path: String,
    format: String,
    mediatype: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    compression: Option<&'static str>,
    bytes: u64,
    hash: String,
    #[serde(flatten)]
    table: Option<Table>,
}

#[derive(Debug, Serialize)]
struct Table {
    profile: &'static str,
    encoding: &'static str,
    schema: Schema,
}

#[derive(Debug, Serialize)]
struct Schema {
    fields: Vec<Field>,
}

#[derive(Debug, Serialize)]
struct Field {
    name: String,
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    description: Option<String>,
}

/// Returns the description of all files in `dir`. Other fields of an existing description, such as title and
/// licences, are kept.
///
/// # Errors
/// Returns [`Usage`] if there are no files or the existing description is invalid. Also fails on I/O errors.
pub fn describe(dir: &Path) -> anyhow::Result<String> {
    let refuse = |problem: &str, remedy: &str| Usage(format!("{}: {problem}; {remedy}", dir.display()));
    if !dir.is_dir() {
        return Err(refuse("not a folder", "name a folder with recorded results").into());
    }
    let mut package: Map<String, Value> = match files::text(&dir.join(FILE)) {
        Ok(text) => serde_json::from_str(&text)
            .map_err(|error| refuse(&format!("its {FILE} is invalid ({error})"), "correct or remove it"))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Map::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {FILE}")),
    };
    let mut paths = Vec::new();
    list(dir, "", &mut paths)?;
    if paths.is_empty() {
        return Err(refuse("it has no files", "name a folder with recorded results").into());
    }
    let mut names = BTreeSet::new();
    let mut resources = Vec::new();
    for path in paths {
        let read = || format!("cannot read {path}");
        resources.push(serde_json::to_string(&resource(dir, &path, &mut names).with_context(read)?)?);
    }
    let whole = fs::canonicalize(dir).context("cannot find the folder")?;
    let folder = whole.file_name().unwrap_or_default().to_string_lossy();
    package.entry("profile").or_insert_with(|| "data-package".into());
    package.entry("name").or_insert_with(|| plain(&folder).into());
    package.remove("resources");
    let about = serde_json::to_string_pretty(&package)?;
    // One line per file keeps diffs readable.
    let about = about.trim_end_matches("\n}");
    Ok(format!("{about},\n  \"resources\": [\n    {}\n  ]\n}}\n", resources.join(",\n    ")))
}

/// Collects the paths of all files below `folder` in `dir`, sorted. Skips hidden files and symlinks.
fn list(dir: &Path, folder: &str, paths: &mut Vec<String>) -> anyhow::Result<()> {
    let failed = || format!("cannot read {}", dir.join(folder).display());
    let entries = fs::read_dir(dir.join(folder)).with_context(failed)?;
    let mut entries: Vec<fs::DirEntry> = entries.collect::<Result<_, _>>().with_context(failed)?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name().into_string().ok().context("a file name is not valid UTF-8")?;
        let kind = entry.file_type().with_context(failed)?;
        let path = format!("{folder}{name}");
        if name.starts_with('.') || path == FILE {
            continue;
        }
        if kind.is_dir() {
            list(dir, &format!("{path}/"), paths)?;
        } else if kind.is_file() {
            paths.push(path);
        }
    }
    Ok(())
}

fn resource(dir: &Path, path: &str, names: &mut BTreeSet<String>) -> anyhow::Result<Resource> {
    let mut digest = Sha256::new();
    let (mut reader, mut bytes) = (BufReader::new(File::open(dir.join(path))?), 0);
    while let length @ 1.. = reader.fill_buf()?.len() {
        digest.update(reader.buffer());
        reader.consume(length);
        bytes += length as u64;
    }
    let digest: String = digest.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    let uncompressed = path.strip_suffix(".gz").filter(|path| path.ends_with(".csv"));
    let compression = uncompressed.map(|_| "gz");
    let content = uncompressed.unwrap_or(path);
    let file = content.rsplit('/').next().unwrap_or(content);
    let format = file.rsplit_once('.').map_or("", |(_, ending)| ending);
    let mediatype = match format {
        "csv" => "text/csv",
        "html" => "text/html",
        "json" => "application/json",
        "jsonl" => "application/jsonl",
        "md" => "text/markdown",
        "svg" => "image/svg+xml",
        "toml" => "application/toml",
        _ => "application/octet-stream",
    };
    let table = match format {
        "csv" => {
            let schema = Schema { fields: fields(file, files::table(&dir.join(content))?.as_slice())? };
            Some(Table { profile: "tabular-data-resource", encoding: "utf-8", schema })
        }
        _ => None,
    };
    // Resource names must be unique within a package.
    let plain = plain(path);
    let (mut name, mut number) = (plain.clone(), 1);
    while !names.insert(name.clone()) {
        number += 1;
        name = format!("{plain}-{number}");
    }
    let hash = format!("sha256:{digest}");
    Ok(Resource {
        name,
        path: path.into(),
        format: format.into(),
        mediatype,
        compression,
        bytes,
        hash,
        table,
    })
}

/// Converts `text` to a valid package or resource name.
fn plain(text: &str) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() || ".-_".contains(c) { c } else { '-' };
    text.chars().map(|c| allowed(c.to_ascii_lowercase())).collect()
}

/// Returns the columns of the table `file`, with inferred types and descriptions from docs/RESULTS.md.
fn fields(file: &str, table: impl io::Read) -> anyhow::Result<Vec<Field>> {
    // A killed run may have left a truncated last row.
    let mut reader = csv::ReaderBuilder::new().flexible(true).from_reader(table);
    let headers = reader.headers()?.clone();
    let mut kinds = vec![Kinds::default(); headers.len()];
    let mut row = csv::StringRecord::new();
    while reader.read_record(&mut row)? {
        if row.len() != headers.len() {
            continue;
        }
        for (kinds, value) in kinds.iter_mut().zip(&row) {
            kinds.see(value);
        }
    }
    let meanings = meanings(file);
    let field = |(name, kinds): (&str, Kinds)| Field {
        name: name.into(),
        kind: kinds.name(),
        description: meaning(&meanings, name),
    };
    Ok(headers.iter().zip(kinds).map(field).collect())
}

/// The types that a column can still have, given the values seen so far.
#[derive(Debug, Clone, Copy, Default)]
struct Kinds {
    seen: bool,
    no_integer: bool,
    no_number: bool,
    no_boolean: bool,
}

impl Kinds {
    fn see(&mut self, value: &str) {
        if value.is_empty() {
            return;
        }
        self.seen = true;
        let digits = value.strip_prefix('-').unwrap_or(value);
        // Long digit strings and those with a leading zero are not integers: a hex digest can happen to
        // contain only digits.
        let is_integer = digits.bytes().all(|byte| byte.is_ascii_digit())
            && digits.len() < 21
            && (digits == "0" || !digits.starts_with('0'));
        self.no_integer |= !is_integer;
        let is_number =
            value.contains(['.', 'e']) && value.len() < 32 && value.parse::<f64>().is_ok_and(f64::is_finite);
        self.no_number |= !is_integer && !is_number;
        self.no_boolean |= !["true", "false"].contains(&value);
    }

    /// Returns the most specific type that fits all values.
    const fn name(self) -> &'static str {
        match self {
            Self { seen: false, .. } => "any",
            Self { no_integer: false, .. } => "integer",
            Self { no_number: false, .. } => "number",
            Self { no_boolean: false, .. } => "boolean",
            _ => "string",
        }
    }
}

/// Returns a table's column descriptions from docs/RESULTS.md, by column name.
fn meanings(file: &str) -> BTreeMap<&'static str, &'static str> {
    // trials.csv also contains the fields of each run's summary, so its columns are described in three
    // sections of the document.
    let trials = &["Experiments", "summary.json", "summary.json of key-value runs"][..];
    let sections: &[&str] = if file == "trials.csv" { trials } else { &[file] };
    let of = |section: &&str| {
        let lines = DOCUMENT.lines().skip_while(move |line| {
            line.trim_start_matches('#').trim() != *section || !line.starts_with('#')
        });
        let rows = lines.skip(1).take_while(|line| !line.starts_with('#')).filter_map(|line| {
            let (names, meaning) = line.strip_prefix("| `")?.split_once("` | ")?;
            Some((names, meaning.trim_end_matches('|').trim()))
        });
        rows.flat_map(|(names, meaning)| names.split("`, `").map(move |name| (name, meaning)))
            .collect::<Vec<_>>()
    };
    sections.iter().flat_map(of).collect()
}

/// Returns a column's description. If the column has none, uses the description of its longest documented
/// prefix: `traffic_valid` falls back to `traffic`.
fn meaning(meanings: &BTreeMap<&str, &str>, column: &str) -> Option<String> {
    let ends = column.rmatch_indices('_').map(|(end, _)| end);
    let names = std::iter::once(column.len()).chain(ends).map(|end| &column[..end]);
    let found = names.into_iter().find_map(|name| meanings.get(name));
    found
        .map(|meaning| (*meaning).to_owned())
        .or_else(|| (column == TRIAL).then(|| "Trial of the experiment, from 1.".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_get_inferred_types_and_documented_descriptions() {
        let table = "trial,round,loss,digest,reason,traffic_valid\n1,2,0.5,0123,,true\n1,3,1,45,,false\n1,x";
        let fields = fields("rounds.csv", table.as_bytes()).unwrap();
        let kinds: Vec<&str> = fields.iter().map(|field| field.kind).collect();
        assert_eq!(kinds, ["integer", "integer", "number", "string", "any", "boolean"]);
        assert_eq!(fields[1].description.as_deref(), Some("Round number, from 1."));
        assert!(fields[0].description.is_some());
    }

    #[test]
    fn a_description_keeps_user_fields_and_drops_deleted_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("A.txt", "abc");
        write("a.txt", "");
        write(".hidden", "");
        write(FILE, r#"{"title": "Mine", "resources": [{"path": "gone"}]}"#);
        let package: Value = serde_json::from_str(&describe(dir.path()).unwrap()).unwrap();
        assert_eq!(package["title"], "Mine");
        let resources = package["resources"].as_array().unwrap();
        let names: Vec<&str> = resources.iter().map(|file| file["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["a.txt", "a.txt-2"]);
        // The SHA-256 of "abc", from FIPS 180-2, appendix B.1.
        let abc = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!((&resources[0]["hash"], &resources[0]["bytes"]), (&abc.into(), &3.into()));
        write(FILE, "{");
        assert!(describe(dir.path()).unwrap_err().to_string().contains("datapackage.json is invalid"));
    }
}
