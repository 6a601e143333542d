//! Tests topologies, traces, partial partitions, client sampling and their cost, in the simulator.

use std::collections::BTreeMap;
use std::fs;

use serde_json::Value;

use crate::cli::{harness, refused_in_a_line};
use crate::side_by_side;
use crate::simulation::{simulated, summary};

const SECOND_NS: u64 = 1_000_000_000;

/// Simulates a job that must finish, and returns its summary.
fn finished(options: &str) -> Value {
    let summary = summary(&simulated(options));
    assert_eq!(summary["outcome"], "completed", "{options}");
    summary
}

fn figure(summary: &Value, pointer: &str) -> u64 {
    summary.pointer(pointer).and_then(Value::as_u64).unwrap_or_else(|| panic!("no {pointer} in {summary}"))
}

fn table(files: &BTreeMap<String, Vec<u8>>, name: &str) -> Vec<BTreeMap<String, String>> {
    csv::Reader::from_reader(files[name].as_slice()).deserialize().map(Result::unwrap).collect()
}

/// Returns a `--fault` value that cuts every link between five nodes, except the links for which `keeps`
/// returns true.
fn cut_all_but(keeps: impl Fn(u64, u64) -> bool) -> String {
    let pairs = (1..=5).flat_map(|one| (one + 1..=5).map(move |other| (one, other)));
    let cut: Vec<String> = pairs.filter(|(a, b)| !keeps(*a, *b)).map(|(a, b)| format!("{a}-{b}")).collect();
    format!("cut:{},round:2", cut.join("+"))
}

#[test]
fn a_job_resumes_within_ten_seconds_of_a_partial_partition() {
    side_by_side(["raft", "raft-subset", "gossip"], |backend| {
        let job = format!("--backend {backend} --nodes 5 --rounds 3 --fit-time 1s --min-fit-clients 2");
        let undisturbed_ns = figure(&finished(&job), "/job_ns");
        // Rotate each partition pattern through all five nodes, so that the aggregator is tested in every
        // position, whichever node it is.
        for node in 1..=5 {
            let next = node % 5 + 1;
            let position = |other: u64| (other + 5 - node) % 5;
            let faults = [
                cut_all_but(|a, b| ![a, b].contains(&node) || [a, b].contains(&next)),
                cut_all_but(|a, b| position(a).abs_diff(position(b)) == 1),
                cut_all_but(|a, b| [a, b].contains(&node)),
            ];
            // With `raft-subset`, skip the last fault (a star around `node`) if `node` is not a voter,
            // because the job is known to stall then. See "Partial partitions" in docs/FAILURES.md.
            let cases = if backend == "raft-subset" && node > 3 { 2 } else { 3 };
            for fault in &faults[..cases] {
                let job_ns = figure(&finished(&format!("{job} --fault {fault}")), "/job_ns");
                assert!(job_ns <= undisturbed_ns + 10 * SECOND_NS, "{backend} {fault}: {job_ns} ns");
            }
        }
    });
}

#[test]
fn leadership_reaches_a_well_connected_node_that_is_two_hops_away() {
    // Each case gives the number of nodes, the workers that a round needs, and the links to cut. After the
    // cut, node 1 still has a quorum, but only nodes 2 and 3 reach enough workers. Node 1 has no link to
    // either, so leadership has to move there in two transfers.
    let cases = [(6, 5, "1-2+1-3+4-5+4-6+5-6"), (7, 6, "1-2+1-3+1-7+4-6+4-7+5-6+5-7")];
    side_by_side(["raft", "gossip"], |backend| {
        for (nodes, workers, links) in cases {
            let job = format!(
                "--backend {backend} --nodes {nodes} --min-fit-clients {workers} --rounds 3 --fit-time 1s"
            );
            let undisturbed_ns = figure(&finished(&job), "/job_ns");
            // Test round 1 as well as round 2, because in round 1 a new aggregator finds no checkpoint that
            // would tell it that the job has begun.
            for round in [1, 2] {
                let summary = finished(&format!("{job} --fault cut:{links},round:{round}"));
                assert!(figure(&summary, "/job_ns") <= undisturbed_ns + 10 * SECOND_NS, "{links}: {summary}");
                assert_eq!(summary["leadership_transfers"], 2, "{links}: {summary}");
            }
        }
    });
}

/// A store that acknowledges a write on two nodes, and so accepts losses.
const TWO_REPLICAS: &str = "--backend chitchat --write-quorum 2";

#[test]
fn an_isolated_worker_deposes_nobody() {
    for job in [
        "--rounds 4 --fit-time 5s --fault partition@node:5,round:2,for:12s",
        "--rounds 1 --fit-time 40s --fault partition@worker,every:15s,for:3s",
    ] {
        let summary = finished(&format!("{TWO_REPLICAS} --nodes 5 --min-fit-clients 2 {job}"));
        assert!(summary["epochs"] == 1 && summary["checkpoints_lost"] == 0, "{job}: {summary}");
    }
}

#[test]
fn the_side_with_the_newest_checkpoint_prevails() {
    // Nodes 4 and 5 elect an aggregator with a higher epoch, but are too few for a round.
    let cut = cut_all_but(|a, b| (a < 4) == (b < 4));
    let job = "--nodes 5 --rounds 7 --fit-time 10s --min-fit-clients 3 --round-deadline 12s";
    let summary = finished(&format!("{TWO_REPLICAS} {job} --fault {cut},for:45s"));
    assert!(summary["rival_aggregators"] == 1 && summary["checkpoints_lost"] == 0, "{summary}");
}

#[test]
fn a_job_goes_on_and_counts_the_loss_if_all_replicas_of_its_checkpoint_die() {
    let job = "--rounds 2 --fit-time 10s --link wifi-pi3 --fraction-train 0.3 --min-fit-clients 2";
    let options = format!("{TWO_REPLICAS} {job} --parameter-bytes 4MB --fault kill@majority,round:2");
    // The seed selects the victims, which include both replicas in about half of the runs.
    let lost = |seed| figure(&finished(&format!("{options} --seed {seed}")), "/checkpoints_lost");
    assert_eq!((1..=10).map(lost).find(|lost| *lost > 0), Some(1));
}

#[test]
fn raft_starts_although_the_lowest_node_reaches_only_one_peer() {
    finished("--backend raft --nodes 5 --rounds 1 --fault cut:1-3+1-4+1-5,time:0");
}

#[test]
fn gossip_keeps_its_aggregator_for_an_hour_at_five_percent_loss() {
    let summary = finished("--backend gossip --nodes 10 --rounds 12 --fit-time 300s --link loss=0.05");
    assert_eq!(summary["failovers"]["count"], 0, "{summary}");
}

#[test]
fn the_idle_traffic_of_a_gossip_node_barely_grows_with_the_cluster() {
    let [small, large] = [10, 40].map(|nodes| {
        let summary = finished(&format!("--backend gossip --nodes {nodes} --rounds 1 --fit-time 60s"));
        figure(&summary, "/cost/idle_bytes_per_s") / nodes
    });
    assert!(small < 1500 && large < 2 * small, "{small} and {large} B/s");
}

#[test]
fn the_cost_of_a_gossip_checkpoint_is_linear_in_the_number_of_nodes() {
    // The model is tiny, so the cost is that of the protocol's own messages.
    let job = "--backend gossip --rounds 4 --fit-time 5s --parameter-bytes 1000";
    let [small, large] = [10, 40]
        .map(|nodes| figure(&finished(&format!("{job} --nodes {nodes}")), "/cost/bytes_per_checkpoint"));

    // Linear growth gives a factor of 4, and quadratic growth one of 16.
    assert!(large < 6 * small, "{small} and {large} B");
}

/// One link of the chain loses most frames, so answers over it are often late. A detector that does not learn this
/// keeps raising suspicions, and broadcasts each of them.
#[test]
fn a_bad_link_costs_gossip_less_traffic_than_raft_once_it_has_adapted() {
    let job = "--topology chain --rounds 1 --parameter-bytes 1000";
    let [raft, gossip] = ["raft", "gossip"].map(|backend| {
        // The difference leaves out the first half minute, in which the detector learns.
        let [short, long] = ["20s", "80s"].map(|fit_time| {
            let job = format!("{job} --backend {backend} --fit-time {fit_time}");
            let runs = (1..=3).map(|seed| finished(&format!("{job} --seed {seed}")));
            runs.map(|summary| figure(&summary, "/cost/replication_bytes")).sum::<u64>()
        });
        long - short
    });

    assert!(gossip < raft, "{gossip} B with gossip, {raft} B with Raft");
}

#[test]
fn a_mesh_sets_the_number_of_nodes_and_counts_every_hop() {
    let dir = tempfile::tempdir().unwrap();
    let [direct, chain] = [|_| 1, |target| target - 1].map(|source: fn(u64) -> u64| {
        let nodes: Vec<Value> = (1..=4).map(|id| serde_json::json!({"id": id})).collect();
        let link = |target| serde_json::json!({"source": source(target), "target": target, "source_tq": 1, "target_tq": 1});
        let mesh = serde_json::json!({"nodes": nodes, "links": (2..=4).map(link).collect::<Vec<_>>()});
        let file = dir.path().join("mesh.json");
        fs::write(&file, mesh.to_string()).unwrap();
        finished(&format!("--backend none --exchange star --rounds 2 --fit-time 1s --topology {}", file.display()))
    });
    assert_eq!(chain["nodes_alive"], 4);
    // In the chain, node 1 needs 1 + 2 + 3 hops to reach the other three nodes; with direct links it needs 3.
    // The chain should therefore carry twice the bytes.
    let ratio = figure(&chain, "/cost/all_bytes") as f64 / figure(&direct, "/cost/all_bytes") as f64;
    assert!((1.9..2.1).contains(&ratio), "{ratio}");
}

#[test]
fn a_short_queue_on_a_slow_link_costs_retransmissions() {
    // The expected bytes come from real processes, with `harness run --placement netns --engine none`.
    for (queue_ms, real_bytes) in [(50, 10.9e6), (300, 8.9e6)] {
        let job = "--backend none --nodes 5 --dedicated-aggregator --rounds 1 --parameter-bytes 1MB";
        let summary = finished(&format!("{job} --link rate_mbit_per_s=1,queue_ms={queue_ms}"));
        let ratio = figure(&summary, "/cost/all_bytes") as f64 / real_bytes;
        assert!((0.95..1.05).contains(&ratio), "{queue_ms} ms: {ratio}");
    }
}

#[test]
fn only_the_first_transfer_of_a_connection_waits_for_slow_start() {
    let [one, two] = [1, 2].map(|rounds| {
        let job = format!("--backend none --nodes 2 --rounds {rounds} --link delay_ms=100");
        figure(&finished(&job), "/job_ns")
    });
    // The first round (`one`) must take over a second longer than the second (`two - one`). Slow start delays
    // both the worker's first update and the first average by four round trips of 200 ms.
    assert!(one > (two - one) + SECOND_NS, "{one} and {two} ns");
}

#[test]
fn the_examples_of_each_format_survive_a_failover() {
    side_by_side(["--topology regions", "--topology mesh", "--link cellular"], |network| {
        let options =
            "--backend raft --adaptive-timeout --rounds 3 --fit-time 5s --fault kill@aggregator,round:2";
        assert!(figure(&finished(&format!("{options} {network}")), "/failovers/count") >= 1, "{network}");
    });
}

#[test]
fn default_timers_do_not_choke_a_crowded_network() {
    let settings = [
        "raft --nodes 60 --link rate_mbit_per_s=0.15",
        "ledger --nodes 13 --link rate_mbit_per_s=0.1",
        "ledger --nodes 12 --link rate_mbit_per_s=0.1,shared_air=true",
        "gossip --nodes 41 --link rate_mbit_per_s=1.5,shared_air=true",
        "chitchat --nodes 30 --link rate_mbit_per_s=1,shared_air=true",
    ];
    side_by_side(settings, |setting| {
        let job = format!(
            "--backend {setting} --fraction-train 0.2 --rounds 2 --fit-time 5s --parameter-bytes 20kB"
        );
        let default_ns = figure(&finished(&job), "/elapsed_ns");
        let patient_ns = figure(&finished(&format!("{job} --election-timeout 30s-60s")), "/elapsed_ns");
        assert!(2 * default_ns <= 3 * patient_ns, "{setting}: {default_ns} and {patient_ns} ns");
    });
}

#[test]
fn a_fixed_heartbeat_that_fills_the_link_is_refused_with_the_figures() {
    for (setting, figures) in [
        ("raft --link rate_mbit_per_s=0.2", "needs 163 ms to send one to each of 24 followers"),
        ("gossip --link rate_mbit_per_s=0.2,shared_air=true", "needs 170 ms to send one to each of 25 nodes"),
    ] {
        let words = format!("simulate --nodes 25 --heartbeat 100ms --backend {setting}");
        let error = refused_in_a_line(&words.split(' ').collect::<Vec<_>>());
        assert!(error.contains(figures), "{error}");
    }
}

#[test]
fn the_heartbeat_that_follows_from_a_timeout_is_valid_on_a_slow_link() {
    finished("--backend chitchat --nodes 3 --rounds 1 --link delay_ms=300 --election-timeout 2s-2500ms");
}

#[test]
fn endless_failovers_end_the_run_with_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let words = "simulate --seed 1 --backend raft --nodes 5 --fit-time 120s --link cellular --election-timeout 500-600ms";
    let printed = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
    assert_eq!(printed.code, 1, "{}", printed.err);
    for expected in ["with fixed timers (election timeout 500", "use an --election-timeout that outlasts"] {
        assert!(printed.err.contains(expected), "{}", printed.err);
    }
}

#[test]
fn a_run_ends_when_more_voters_are_wiped_than_can_be_refilled() {
    let dir = tempfile::tempdir().unwrap();
    let words = "simulate --seed 1 --backend raft-subset --nodes 5 --fit-time 1s --fault wipe@node:1,time:2s --fault wipe@node:2,time:2s";
    let printed = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
    assert!(printed.code != 0 && printed.err.contains("too few stores are intact"), "{}", printed.err);
}

#[test]
fn a_stalled_run_names_the_step_that_took_the_quorum() {
    let dir = tempfile::tempdir().unwrap();
    // The quorum returns after the restarts. It is lost for good at 20 s, and the wipe at 25 s changes nothing.
    let restarts = [1, 2, 3, 4].map(|node| format!("restart@node:{node},time:2s"));
    let wipes = [(1, 19), (3, 20), (4, 20), (6, 20), (7, 25)]
        .map(|(node, at_s)| format!("wipe@node:{node},time:{at_s}s,after:30s"));
    let faults = [&restarts[..], &wipes].concat().join(" --fault ");
    for backend in ["raft", "gossip"] {
        let words = format!(
            "simulate --seed 1 --backend {backend} --nodes 7 --rounds 50 --fit-time 1s --round-deadline 10s \
             --parameter-bytes 1000 --out {backend} --fault {faults}"
        );
        let printed = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
        let step = "when nodes 3, 4, 6 failed at once: 3 of 7 voters left, 4 needed";
        let error = printed.err.split_once("error: ").unwrap().1;
        assert!(error.contains("after 20.00 s") && error.contains(step), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
        assert!(printed.err.matches("too few stores are intact").count() <= 3, "{}", printed.err);
        assert!(
            printed.out.split_whitespace().collect::<Vec<_>>().join(" ").contains(step),
            "{}",
            printed.out
        );
        assert_eq!(harness(dir.path(), &["report", backend, "--out", "report"]).code, 0);
        let report = fs::read_to_string(dir.path().join("report/details.md")).unwrap();
        assert!(report.contains(step), "{report}");
    }
}

#[test]
fn a_round_waits_for_its_stragglers_until_the_deadline() {
    let job = "--nodes 5 --rounds 3 --parameter-bytes 1000 --fit-time per-node:1s,1s,1s,9s,1m";
    let round_s = |more: &str| figure(&finished(&format!("{job}{more}")), "/round_ns_median") / SECOND_NS;
    assert_eq!((round_s(""), round_s(" --round-deadline 20s")), (60, 20));

    let message = finished(&format!("{job} --round-deadline 20s"))["message"].to_string();
    assert!(message.contains("3 of the updates missed --round-deadline"), "{message}");

    let dir = tempfile::tempdir().unwrap();
    let words = format!("simulate --seed 1 {job} --round-deadline 5s --min-fit-clients 4");
    let printed = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());
    assert!(printed.err.contains("the --fit-time of nodes 4, 5 exceeds --round-deadline"), "{}", printed.err);
}

#[test]
fn the_default_deadline_drops_no_worker_on_a_slow_link() {
    let files =
        simulated("--nodes 10 --rounds 2 --parameter-bytes 400kB --link rate_mbit_per_s=0.2,shared_air=true");
    let mut rounds = csv::Reader::from_reader(&files["rounds.csv"][..]);
    let rows = rounds.deserialize::<BTreeMap<String, String>>().map(Result::unwrap);
    assert_eq!(Vec::from_iter(rows.map(|row| row["fit_workers"].clone())), ["10", "10"]);
}

#[test]
fn a_run_fails_if_all_stores_are_wiped_and_the_job_starts_again() {
    let wipes = [1, 2, 3].map(|node| format!("--fault wipe@node:{node},time:2500ms")).join(" ");
    let words = format!("simulate --seed 5 --json --backend raft --nodes 3 --fit-time 1s {wipes}");
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &words.split(' ').collect::<Vec<_>>());

    let summary: Value = serde_json::from_str(&printed.out).unwrap();
    assert_eq!(summary["exit_code"], 1, "{summary}");
    assert!(printed.err.contains("lost 2 of its acknowledged checkpoints"), "{}", printed.err);
    assert_eq!(summary["checkpoints_lost"], 2, "{summary}");
}

#[test]
fn an_availability_trace_is_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("trace.csv");
    fs::write(
        &file,
        "0,add,a\n0,add,b\n0,add,c\n0,add,d\n0,add,e\n5000,remove,a\n9000,remove,b\n20000,add,f\n",
    )
    .unwrap();
    let summary =
        finished(&format!("--backend raft --rounds 8 --fit-time 5s --availability {}", file.display()));
    assert_eq!((figure(&summary, "/faults_injected"), figure(&summary, "/nodes_alive")), (2, 4));
}

#[test]
fn errors_name_the_trace_instead_of_the_faults_generated_from_it() {
    let error = refused_in_a_line(&["simulate", "--backend", "none", "--availability", "spot"]);
    assert!(error.contains("--availability spot"), "{error}");

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, (0..2500).map(|machine| format!("0,add,m{machine}\n")).collect::<String>()).unwrap();
    let error = refused_in_a_line(&["simulate", "--availability", file.path().to_str().unwrap()]);
    assert!(error.contains("starts with 2500 machines") && error.contains("--nodes"), "{error}");
}

#[test]
fn the_last_bytes_of_a_killed_node_count() {
    let job =
        "--backend gossip --nodes 5 --seed 3 --rounds 4 --fit-time 5s --min-fit-clients 5 --durability disk";
    let all_bytes = |options: &str| figure(&finished(options), "/cost/all_bytes");

    let undisturbed = all_bytes(job);
    for fault in ["restart@aggregator,put:2", "restart@all,ack:3"] {
        let disturbed = all_bytes(&format!("{job} --fault {fault}"));
        assert!(disturbed >= undisturbed, "{fault}: {disturbed} and {undisturbed} bytes");
    }
}

#[test]
fn a_subset_avoids_slow_nodes_that_know_their_rate() {
    let job =
        "--backend raft-subset --ignore-links --nodes 10 --rounds 2 --fit-time 10s --no-reuse --wait-for-put";
    let link = "rate_mbit_per_s=100,slow_nodes=7,slow_rate_mbit_per_s=1";
    let [blind_ns, known_ns] = [false, true].map(|is_known| {
        let runs =
            (1..=3).map(|seed| finished(&format!("{job} --seed {seed} --link {link},known_rate={is_known}")));
        runs.map(|summary| figure(&summary, "/job_ns")).sum::<u64>()
    });
    assert!(known_ns + 6 * SECOND_NS < blind_ns, "{known_ns} and {blind_ns} ns");
}

#[test]
fn a_link_cannot_have_more_slow_nodes_than_the_run_has_nodes() {
    let error =
        refused_in_a_line(&["simulate", "--nodes", "3", "--link", "slow_nodes=4,slow_rate_mbit_per_s=1"]);
    assert!(error.contains("slow_nodes=4") && error.contains("3 nodes"), "{error}");
}

#[test]
fn a_file_that_is_not_text_is_refused_with_its_line() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, b"1\n2\n\xff\n").unwrap();
    let error = refused_in_a_line(&["simulate", "--link", file.path().to_str().unwrap()]);
    assert!(error.contains("line 3"), "{error}");
}

#[test]
fn sampled_clients_receive_fewer_models_so_the_store_sends_more() {
    let [all, sampled] = ["1", "0.34"].map(|fraction| {
        let files = simulated(&format!(
            "--backend raft --nodes 10 --rounds 4 --fit-time 1s --fraction-train {fraction}"
        ));
        let rounds = csv::Reader::from_reader(&files["rounds.csv"][..]).into_deserialize();
        let rounds = rounds.map(Result::<BTreeMap<String, String>, _>::unwrap);
        let clients: Vec<String> =
            rounds.filter(|row| !row["fit_ns"].is_empty()).map(|row| row["fit_workers"].clone()).collect();
        (clients, figure(&summary(&files), "/cost/bytes_per_checkpoint"))
    });
    assert_eq!((all.0, sampled.0), (vec!["10".to_owned(); 4], vec!["3".to_owned(); 4]));
    assert!(sampled.1 > all.1 + 3 * 248_024, "{} and {} bytes", all.1, sampled.1);
}

#[test]
fn a_put_counts_the_copy_for_the_next_worker_towards_its_quorum() {
    side_by_side(["raft", "gossip"], |backend| {
        let job = "--nodes 5 --rounds 9 --fit-time 1s --fraction-train 0.25 --link rate_mbit_per_s=10";
        let summary = finished(&format!("--backend {backend} {job}"));
        // One copy takes 0.21 s.
        assert!(figure(&summary, "/put_ns_median") < SECOND_NS * 3 / 10, "{summary}");
    });
}

#[test]
fn a_model_of_one_chunk_spreads_as_well_as_a_larger_one() {
    let job = |bytes: u64| {
        finished(&format!("--nodes 30 --rounds 2 --link rate_mbit_per_s=1 --parameter-bytes {bytes}"))
    };
    let one_chunk = job(262_000);
    let larger = job(263_000);
    for cost in ["/job_ns", "/cost/all_bytes"] {
        assert!(figure(&one_chunk, cost) < figure(&larger, cost) * 5 / 4, "{cost}: {one_chunk} {larger}");
    }
}

#[test]
fn a_star_does_not_overflow_a_shared_channel() {
    let summary =
        finished("--nodes 30 --rounds 2 --parameter-bytes 300kB --link rate_mbit_per_s=3,shared_air=true");
    let needed_bytes = 2 * 2 * 29 * 300_000;
    assert!(figure(&summary, "/cost/all_bytes") < needed_bytes * 5 / 4, "{summary}");
}

#[test]
fn an_epidemic_on_a_shared_channel_sends_no_copy_twice() {
    let job =
        "--backend gossip --nodes 100 --rounds 3 --fit-time 10s --fraction-train 0.2 --dedicated-aggregator";
    let summary = finished(&format!("{job} --link wifi-pi3"));
    // The 19 workers get the model from the training. Headers and heartbeats add about a fifth.
    let needed_bytes = 3 * 80 * 248_024;
    assert!(figure(&summary, "/cost/replication_bytes") < needed_bytes * 13 / 10, "{summary}");
}

#[test]
fn the_copies_that_a_dead_writer_leaves_undone_do_not_choke_a_shared_channel() {
    let job = "--backend gossip --nodes 40 --rounds 2 --fit-time 1s --link rate_mbit_per_s=3,shared_air=true";
    side_by_side(1..=3, |seed| {
        let job = format!("{job} --seed {seed}");
        let put = table(&simulated(&job), "checkpoints.csv").remove(0);
        let ended_ns: u64 = put["at_ns"].parse().unwrap();
        let put_ns: u64 = put["put_ns"].parse().unwrap();

        // By then all nodes have heard of the checkpoint, and a few have its bytes.
        let kill_ms = (ended_ns - put_ns * 3 / 4) / 1_000_000;
        let traffic =
            table(&simulated(&format!("{job} --fault kill@aggregator,time:{kill_ms}ms")), "traffic.csv");
        let copied = traffic.iter().filter(|row| row["class"] == "blob");
        let copied_bytes: u64 = copied.map(|row| row["sent_bytes"].parse::<u64>().unwrap()).sum();

        // The successor sends that model to all workers, so only the few whose turn comes before it should fetch it.
        assert!(copied_bytes < 39 * 248_024 / 4, "seed {seed}: {copied_bytes} B");
    });
}

#[test]
fn gossip_leaves_three_quarters_of_a_crowded_channel_to_the_job() {
    let job = "--backend gossip --nodes 60 --rounds 3 --fit-time 5s --parameter-bytes 40kB";
    side_by_side(1..=4, |seed| {
        let summary = finished(&format!("{job} --link rate_mbit_per_s=1,shared_air=true --seed {seed}"));
        assert!(figure(&summary, "/cost/idle_bytes_per_s") < 125_000 / 4, "{summary}");
    });
}

#[test]
fn the_traffic_of_nodes_counts_before_they_are_first_sampled() {
    let options = "--backend gossip --nodes 10 --rounds 3 --fit-time 10s --fraction-train 0.12 --no-reuse";
    // Gossip sends each of three checkpoints (248,024 bytes) to nine nodes. Most copies are sent by nodes
    // that never train, so the total is reached only if their traffic is counted.
    assert!(figure(&finished(options), "/cost/replication_bytes") > 3 * 9 * 248_024);
}

#[test]
fn the_cost_of_gossip_includes_spreading_the_final_checkpoint() {
    let options = "--backend chitchat --write-quorum 2 --nodes 10 --rounds 1 --fraction-train 0.12 --link rate_mbit_per_s=2";
    assert!(figure(&finished(options), "/cost/replication_bytes") > 8 * 248_024);
}

#[test]
fn the_cost_of_a_failure_includes_replacing_the_voter() {
    let options =
        "--backend raft-subset --nodes 7 --rounds 3 --fit-time 1s --no-reuse --fault kill@aggregator,round:3";
    assert!(figure(&finished(options), "/cost/bytes_per_failure") > 248_024);
}

#[test]
fn a_swarm_with_more_receivers_than_chunks_sends_each_of_them_one_copy() {
    side_by_side(["raft", "gossip"], |backend| {
        let job =
            "--nodes 60 --rounds 2 --fit-time 1s --parameter-bytes 2MB --link rate_mbit_per_s=100 --no-reuse";
        let summary = finished(&format!("--backend {backend} {job} --fraction-train 0.05"));
        // Headers add about 8 %.
        assert!(figure(&summary, "/cost/replication_bytes") < 2 * 59 * 2_000_000 * 115 / 100, "{summary}");
    });
}

#[test]
fn a_baseline_simulates_models_that_are_too_large_for_one_message() {
    finished("--backend none --nodes 2 --rounds 1 --parameter-bytes 300MB");
}

#[test]
fn real_processes_refuse_what_they_cannot_emulate() {
    let slow_station = "rate_mbit_per_s=9,shared_air=true,slow_nodes=1,slow_rate_mbit_per_s=1";
    for (option, value) in [("--topology", "mesh"), ("--link", "cellular"), ("--link", slow_station)] {
        let error = refused_in_a_line(&["run", "--placement", "netns", option, value]);
        assert!(error.contains(option) && error.contains("simulate"), "{error}");
    }
}
