//! The built-in experiments, embedded from `experiments/` in the source tree.

/// The name and TOML text of each built-in experiment, in the order of `harness experiment list`.
pub const SHIPPED: [(&str, &str); 25] = [
    ("smoke", include_str!("../../experiments/smoke.toml")),
    ("fig3", include_str!("../../experiments/fig3.toml")),
    ("fig4", include_str!("../../experiments/fig4.toml")),
    ("matched", include_str!("../../experiments/matched.toml")),
    ("size", include_str!("../../experiments/size.toml")),
    ("network", include_str!("../../experiments/network.toml")),
    ("line-speed", include_str!("../../experiments/line-speed.toml")),
    ("relay", include_str!("../../experiments/relay.toml")),
    ("outages", include_str!("../../experiments/outages.toml")),
    ("flower", include_str!("../../experiments/flower.toml")),
    ("churn", include_str!("../../experiments/churn.toml")),
    ("consecutive", include_str!("../../experiments/consecutive.toml")),
    ("shrinking", include_str!("../../experiments/shrinking.toml")),
    ("subset-k", include_str!("../../experiments/subset-k.toml")),
    ("stragglers", include_str!("../../experiments/stragglers.toml")),
    ("scale", include_str!("../../experiments/scale.toml")),
    ("gossip-growth", include_str!("../../experiments/gossip-growth.toml")),
    ("bad-link", include_str!("../../experiments/bad-link.toml")),
    ("kv-grid", include_str!("../../experiments/kv-grid.toml")),
    ("kv-peers", include_str!("../../experiments/kv-peers.toml")),
    ("leaderboard", include_str!("../../experiments/leaderboard.toml")),
    ("cost", include_str!("../../experiments/cost.toml")),
    ("accuracy", include_str!("../../experiments/accuracy.toml")),
    ("fidelity", include_str!("../../experiments/fidelity.toml")),
    ("capture-overhead", include_str!("../../experiments/capture-overhead.toml")),
];

#[must_use]
pub fn text_of(name: &str) -> Option<&'static str> {
    SHIPPED.iter().find(|(shipped, _)| *shipped == name).map(|(_, text)| *text)
}
