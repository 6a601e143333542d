//! The step from a user's options to validated [`Settings`], and back.

use support::options::{Argument, OptionValues};

use crate::backend::registry::{Backend, backends};
use crate::backend::settings::Settings;
use crate::config::{
    Autopilot, COMMON_OPTIONS, CommonOptions, Conditions, Delivery, Description, InvalidSetting, NEVER,
};

/// The options that mean nothing to a backend without replication.
const NEED_REPLICATION: [&str; 2] = ["payload", "compression"];

impl Settings {
    /// Returns the validated settings of `backend` with the `given` options: those of [`COMMON_OPTIONS`] and the
    /// backend's flags. The defaults follow from `conditions`. Names that no backend declares are ignored.
    ///
    /// # Errors
    /// Returns the first option that cannot be parsed, does not apply to the backend, or fails
    /// [`check`](Self::check).
    pub fn from_options(
        backend: &Backend,
        conditions: &Conditions,
        given: &OptionValues,
    ) -> Result<Self, InvalidSetting> {
        let common = common_options(backend.description, conditions, given)?;

        let mut options = (backend.defaults)(&common, conditions);
        for flag in backends().iter().flat_map(|any| any.description.flags) {
            if let Some(value) = given.get(flag.name) {
                options = options.with_flag(flag.name, value)?;
            }
        }

        let mut settings = Self { options, common };
        settings.drop_unsupported_autopilot(conditions.nodes, given)?;
        settings.check(conditions.nodes)?;
        for name in ["delivery", "fan-out"] {
            if let Some(value) = given.get(name)
                && let Some(problem) = settings.why_unused(name)
            {
                return Err(InvalidSetting::new(name, value, problem, "leave it out"));
            }
        }
        Ok(settings)
    }

    /// Returns the options from which [`from_options`](Self::from_options) builds these settings.
    #[must_use]
    pub fn to_options(&self) -> Vec<Argument> {
        let mut arguments = COMMON_OPTIONS.print(&self.common);
        arguments.retain(|(name, _)| self.description().elects || !NEED_REPLICATION.contains(name));
        arguments.retain(|(name, _)| self.why_unused(name).is_none());
        arguments.extend(self.options.flags().map(|(name, value)| (name, Some(value))));
        arguments
    }

    /// Returns why the option `name` has no effect on the delivery, if it is about the delivery and has none.
    fn why_unused(&self, name: &str) -> Option<&'static str> {
        match (name, self.delivery()) {
            ("delivery", None) => Some("the store delivers no bytes with this backend and payload"),
            ("fan-out", None | Some(Delivery::Direct | Delivery::Relay)) => {
                Some("only epidemic delivery has a fan-out")
            }
            _ => None,
        }
    }

    /// Turns the autopilot off if it cannot work, and rejects those of its options that have no effect.
    fn drop_unsupported_autopilot(&mut self, nodes: u64, given: &OptionValues) -> Result<(), InvalidSetting> {
        let is_supported = self.supports_autopilot(nodes);
        if !is_supported {
            if let Some(grace) = given.get("voter-grace").filter(|grace| *grace != NEVER) {
                let problem = format!("with these options, {} does not decide by majority", self.name());
                return Err(InvalidSetting::new("voter-grace", grace, problem, "leave it out"));
            }
            self.common.autopilot = None;
        }

        if let Some(count) = given.get("min-voters")
            && self.common.autopilot.is_none()
        {
            let remedy =
                if is_supported { "also set a voter grace, or leave it out" } else { "leave it out" };
            return Err(InvalidSetting::new("min-voters", count, "no voter would lose its vote", remedy));
        }
        Ok(())
    }
}

fn common_options(
    backend: &Description,
    conditions: &Conditions,
    given: &OptionValues,
) -> Result<CommonOptions, InvalidSetting> {
    for name in NEED_REPLICATION {
        if let Some(value) = given.get(name)
            && !backend.elects
        {
            let problem =
                format!("not supported by --backend {}: it does not replicate checkpoints", backend.name);
            return Err(InvalidSetting::new(name, value, problem, "leave it out"));
        }
    }

    // A first pass finds the election timeout, on which the defaults of other options depend.
    let mut defaults = CommonOptions::of(backend, conditions);
    let timeout = COMMON_OPTIONS.apply(defaults, given)?.election_timeout;
    defaults.heartbeat_ns = CommonOptions::default_heartbeat_ns(backend, conditions, timeout.lo_ns());
    defaults.adaptive = !given.contains("election-timeout");
    defaults.adaptive_heartbeat = !given.contains("heartbeat");
    if defaults.autopilot.is_some() || given.contains("voter-grace") {
        defaults.autopilot = Some(Autopilot::of(backend, timeout.hi_ns(), conditions.losses));
    }

    let mut common = COMMON_OPTIONS.apply(defaults, given)?;
    common.adaptive_heartbeat &= common.adaptive;
    Ok(common)
}
