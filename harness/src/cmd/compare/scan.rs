//! `--vary`: the points at which `compare` repeats its comparison.

use schema::exit::Usage;
use schema::experiment::{Definition, Options, Point, Setting, show_value};

use crate::cli::CompareArgs;
use crate::experiment::options::parse_values;

/// The options of `run` that apply to the comparison as a whole, and not to its trials.
pub(super) const OWN_OPTIONS: [&str; 4] = ["seed", "out", "json", "quiet"];

/// Returns the setting that has a point for each combination of the varied values.
pub(super) fn setting(args: &CompareArgs) -> Result<Setting, Usage> {
    let mut definition =
        Definition { name: "compare".into(), stores: args.stores.clone(), ..Definition::default() };
    for text in &args.vary {
        let refuse = |problem: &str, remedy: &str| Err(Usage::option("--vary", text, problem, remedy));
        let parts = text.trim_start_matches('-').split_once('=');
        let Some((option, values)) =
            parts.filter(|(option, values)| !option.is_empty() && !values.is_empty())
        else {
            return refuse("expected OPTION=VALUE,VALUE", "use for example --vary nodes=10,30");
        };
        if OWN_OPTIONS.contains(&option) || option == "repetitions" {
            return refuse("the whole comparison has one value of it", &format!("use --{option}"));
        }
        if option == "backend" {
            return refuse("backends are compared anyway", "name them as in `compare raft gossip`");
        }
        if is_given(args, option) {
            return refuse(&format!("another argument sets --{option} too"), "leave one of them out");
        }

        let scanned = definition.settings[0].vary.entry(option.into()).or_default();
        for value in parse_values(option, values) {
            let value = value.as_str().map_or(value.clone(), |text| text.trim().into());
            if scanned.contains(&value) {
                return refuse(&format!("{} is named twice", show_value(&value)), "name each value once");
            }
            scanned.push(value);
        }
    }

    // This limits the number of points, before any is built.
    definition.check().map_err(|error| Usage(format!("--vary: {error}")))?;
    Ok(definition.settings.remove(0))
}

fn is_given(args: &CompareArgs, option: &str) -> bool {
    let mut tables = args.stores.iter().map(|store| &store.options).chain([&args.run.options]);
    tables.any(|options| options.contains_key(option))
        || option == "parameter-bytes" && args.model.is_some()
        || option == "placement" && args.simulate
}

/// Replaces the varied values of `setting` by `points`, which have all their options. Returns the options that they
/// share, and the setting with the others.
pub(super) fn with_points(mut setting: Setting, mut points: Vec<Point>) -> (Options, Setting) {
    setting.scans = std::mem::take(&mut setting.vary).into_keys().collect();

    let mut common = points[0].options.clone();
    common.retain(|option, value| {
        let is_scanned = setting.scans.iter().any(|scanned| scanned == option);
        !is_scanned && points.iter().all(|point| point.options.get(option) == Some(value))
    });
    for point in &mut points {
        point.options.retain(|option, _| !common.contains_key(option));
    }

    if !setting.scans.is_empty() {
        setting.points = points;
    }
    (common, setting)
}
