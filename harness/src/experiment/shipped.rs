//! The built-in experiments, embedded from `experiments/` in the source tree.

/// The name and TOML text of each built-in experiment, in the order of `harness experiment list`.
pub(crate) const SHIPPED: &[(&str, &str)] = &[
    ("smoke", include_str!("../../experiments/smoke.toml")),
    ("winners", include_str!("../../experiments/winners.toml")),
    ("winners-real", include_str!("../../experiments/winners-real.toml")),
    ("failover", include_str!("../../experiments/failover.toml")),
    ("overturn", include_str!("../../experiments/overturn.toml")),
    ("uncoordinated", include_str!("../../experiments/uncoordinated.toml")),
    ("paper", include_str!("../../experiments/paper.toml")),
    ("answer", include_str!("../../experiments/answer.toml")),
    ("replicas", include_str!("../../experiments/replicas.toml")),
    ("resources", include_str!("../../experiments/resources.toml")),
    ("map", include_str!("../../experiments/map.toml")),
    ("systems", include_str!("../../experiments/systems.toml")),
    ("validation", include_str!("../../experiments/validation.toml")),
    ("fig3", include_str!("../../experiments/fig3.toml")),
    ("fig4", include_str!("../../experiments/fig4.toml")),
    #[cfg(feature = "flower")]
    ("flower", include_str!("../../experiments/flower.toml")),
    ("kv-grid", include_str!("../../experiments/kv-grid.toml")),
    ("leaderboard", include_str!("../../experiments/leaderboard.toml")),
    ("capture-overhead", include_str!("../../experiments/capture-overhead.toml")),
];

pub(crate) fn text_of(name: &str) -> Option<&'static str> {
    SHIPPED.iter().find(|(shipped, _)| *shipped == name).map(|(_, text)| *text)
}
