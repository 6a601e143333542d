//! `harness compare`: compares two results folders, for each combination of settings that both contain.

use std::collections::BTreeSet;
use std::path::Path;

use comfy_table::{Table, presets};
use report::compare::{Across, Comparison, Difference, Side, compare};
use report::load;
use schema::exit::{Exit, Usage};
use schema::units::{show_bytes, show_ns};

use super::print;
use super::terminal::{fit, paragraph, width};
use crate::cli::CompareArgs;

pub(super) fn run(args: &CompareArgs) -> anyhow::Result<Exit> {
    let read = |dir: &Path| load::read(&[dir.to_path_buf()]);
    let (a, b) = (read(&args.a)?, read(&args.b)?);
    if a.elections.is_empty() != b.elections.is_empty() {
        let kind = |elections: bool| if elections { "elections" } else { "trials" };
        return Err(Usage(format!(
            "{} holds {}, {} holds {}; compare folders of the same kind",
            args.a.display(),
            kind(!a.elections.is_empty()),
            args.b.display(),
            kind(!b.elections.is_empty())
        ))
        .into());
    }
    let comparison = compare(&a, &b, &args.across);
    if comparison.differences.is_empty() {
        return Err(nothing_in_common(args, &comparison));
    }
    if args.json {
        let mut text = serde_json::to_vec_pretty(&comparison)?;
        text.push(b'\n');
        print(&text)?;
    } else {
        print(to_text(&comparison, width()).as_bytes())?;
    }
    Ok(Exit::Success)
}

/// Returns the error for two results folders that have no combination of settings in common. The error takes
/// the first combination of each folder, names the settings in which the two differ, and suggests `--across`
/// for those settings.
fn nothing_in_common(args: &CompareArgs, comparison: &Comparison) -> anyhow::Error {
    let settings = |cells: &[String]| -> Vec<String> {
        cells.first().into_iter().flat_map(|cell| cell.split(' ')).map(str::to_owned).collect()
    };
    let (a, b) = (settings(&comparison.only_a), settings(&comparison.only_b));
    let factor = |setting: &String| setting.split('=').next().unwrap_or_default().to_owned();
    let apart = a
        .iter()
        .filter(|setting| !b.contains(setting))
        .chain(b.iter().filter(|setting| !a.contains(setting)));
    let factors: BTreeSet<String> = apart.map(factor).collect();
    let options: Vec<String> = factors.iter().map(|factor| format!("--across {factor}")).collect();
    let own = |of: &[String], other: &[String]| {
        let own: Vec<&str> =
            of.iter().filter(|setting| !other.contains(setting)).map(String::as_str).collect();
        if own.is_empty() { "nothing else".to_owned() } else { own.join(" ") }
    };
    Usage(format!(
        "{} and {} have no cell in common: {} versus {}; to compare them anyway, add {}",
        args.a.display(),
        args.b.display(),
        own(&a, &b),
        own(&b, &a),
        options.join(" ")
    ))
    .into()
}

/// Combinations of settings that occur in only one folder cannot be compared. The output lists at most this
/// many of them per folder.
const MOST_UNMATCHED: usize = 3;

fn to_text(comparison: &Comparison, width: Option<u16>) -> String {
    let mut text = String::new();
    for Across { factor, a, b } in &comparison.across {
        let words = |values: &BTreeSet<String>| {
            values
                .iter()
                .map(|value| if value.is_empty() { "none" } else { value })
                .collect::<Vec<_>>()
                .join(" and ")
        };
        text += &format!("{factor}: A has {}, B has {}\n", words(a), words(b));
    }
    if comparison.across.iter().any(|of| of.factor == "payload" && of.a != of.b) {
        text += "The payloads differ, so the comparison is unfair: inline sends full copies.\n";
    }
    if !text.is_empty() {
        text += "\n";
    }
    for of_cell in comparison.differences.chunk_by(|one, next| one.cell == next.cell) {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header([
            "quantity",
            "A (95 %)",
            "B (95 %)",
            "B - A",
            "B / A",
            "significant",
        ]);
        table.add_rows(of_cell.iter().map(row));
        text += &format!("{}\n{}\n\n", paragraph(&of_cell[0].cell, width), fit(table, width));
    }
    for (which, cells) in [("A", &comparison.only_a), ("B", &comparison.only_b)] {
        for cell in cells.iter().take(MOST_UNMATCHED) {
            text += &format!("only in {which}: {cell}\n");
        }
        if let Some(more @ 1..) = cells.len().checked_sub(MOST_UNMATCHED) {
            text += &format!("only in {which}: {more} more\n");
        }
    }
    let count =
        |verdict| comparison.differences.iter().filter(|difference| difference.real == verdict).count();
    text += &format!(
        "{} of {} differences are significant (Mann-Whitney rank-sum test).\nThe chance of any false \
         positive is at most {} % (Holm correction).\nIntervals are at 95 %, without correction.\n",
        count(Some(true)),
        comparison.differences.len(),
        comparison.error_rate * 100.0
    );
    if count(None) > 0 {
        text += &format!(
            "{} have too few samples; this many comparisons need {} on each side\n",
            count(None),
            comparison.min_samples
        );
    }
    text
}

fn row(difference: &Difference) -> [String; 6] {
    let show: fn(u64) -> String = match difference.quantity {
        rate if rate.ends_with("_per_s") => |rate| rate.to_string(),
        time if time.contains("_ns") => show_ns,
        _ => show_bytes,
    };
    let side = |side: Side| match side.n {
        1 => format!("{} (n = 1)", show(side.median)),
        n => format!("{} ({} to {}, n = {n})", show(side.median), show(side.lo), show(side.hi)),
    };
    let sign = if difference.difference < 0 { "-" } else { "+" };
    let ratio = match (difference.ratio, difference.ratio_lo, difference.ratio_hi) {
        (Some(ratio), Some(lo), Some(hi)) => format!("{ratio:.3} ({lo:.3} to {hi:.3})"),
        _ => "-".into(),
    };
    [
        difference.quantity.to_owned(),
        side(difference.a),
        side(difference.b),
        format!("{sign}{}", show(difference.difference.unsigned_abs())),
        ratio,
        match difference.real {
            Some(true) => "yes".into(),
            Some(false) => "no".into(),
            None => "too few samples".into(),
        },
    ]
}
