//! Turns the option tables of stores and workloads into command-line arguments.

use std::marker::PhantomData;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use support::options::{OptionSpec, OptionTable, OptionValues, Syntax};

/// How a default begins in a help text.
pub(super) const DEFAULT_PREFIX: &str = "[default: ";

/// A group of options that are declared outside this crate.
pub(crate) trait OptionGroup {
    /// Returns the options. Of several with the same name, the first is used.
    fn arguments() -> Vec<Arg>;
}

/// The options of the group `G` that are on the command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Given<G> {
    pub(crate) values: OptionValues,
    group: PhantomData<G>,
}

impl<G: OptionGroup> Args for Given<G> {
    fn augment_args(command: Command) -> Command {
        command.args(distinct(G::arguments()))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<G: OptionGroup> FromArgMatches for Given<G> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut values = OptionValues::default();
        for argument in distinct(G::arguments()) {
            let name = argument.get_id().as_str();
            if argument.get_action().takes_values() {
                for value in matches.get_many::<String>(name).into_iter().flatten() {
                    values.push(name, value);
                }
            } else if matches.get_flag(name) {
                values.push(name, "true");
            }
        }
        Ok(Self { values, group: PhantomData })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn distinct(mut arguments: Vec<Arg>) -> Vec<Arg> {
    let mut seen = std::collections::HashSet::new();
    arguments.retain(|argument| seen.insert(argument.get_id().clone()));
    arguments
}

/// Returns the options of `table`, which the help shows under `heading`.
pub(super) fn arguments<T>(table: &'static OptionTable<T>, heading: &'static str) -> Vec<Arg> {
    table.options.iter().map(|option| argument(option, table.defaults).help_heading(heading)).collect()
}

fn argument<T>(option: &'static OptionSpec<T>, defaults: fn() -> T) -> Arg {
    let argument = Arg::new(option.name).long(option.name).help(help(option, &defaults()));
    // Try the option's parser now, so that clap reports a malformed value as it does for its own options.
    let parser = move |text: &str| (option.set)(&mut defaults(), text).map(|()| text.to_owned());

    match option.syntax {
        Syntax::Switch => argument.action(ArgAction::SetTrue),
        Syntax::Value(name) => argument.value_name(name).value_parser(parser).allow_negative_numbers(true),
        Syntax::Repeatable(name) => argument.value_name(name).value_parser(parser).action(ArgAction::Append),
        Syntax::OneOf(words) => argument
            .value_name(words.join("|"))
            .value_parser(PossibleValuesParser::new(words))
            .hide_possible_values(true),
    }
}

fn help<T>(option: &OptionSpec<T>, defaults: &T) -> String {
    let needs_default = option.syntax != Syntax::Switch && !option.about.contains(DEFAULT_PREFIX);
    match (option.get)(defaults).first() {
        Some(default) if needs_default => format!("{} {DEFAULT_PREFIX}{default}]", option.about),
        _ => option.about.to_owned(),
    }
}
