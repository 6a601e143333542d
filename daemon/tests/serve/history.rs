//! Tests a job's log, metrics and standbys with every backend, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::{
    Change, Failover, JobState, Jobs, Journal, MAX_LOG_BYTES, Machine, MachineState, Release, Source,
};
use replication::NodeId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::{Cluster, job};
use crate::leases::{Trainer, on_every_store};

/// A lease holder whose journal is being stored.
struct Author {
    trainer: Trainer,
    token: u64,
    journal: Arc<Journal>,
    _storing: JoinSet<()>,
}

impl Author {
    async fn on(cluster: &Cluster, node: NodeId, round: u64) -> Self {
        let mut trainer = Trainer::on(cluster, node).await;
        let token = trainer.token().await;
        let journal = Arc::<Journal>::default();
        let mut storing = JoinSet::new();
        journal.resume(round);
        let jobs = trainer.jobs.clone();
        let stored = journal.clone();
        storing.spawn(async move { match jobs.store_history(&job(), token, &stored).await {} });
        Self { trainer, token, journal, _storing: storing }
    }

    async fn close(&self) {
        self.trainer.jobs.close_history(&job(), self.token, &self.journal).await;
    }
}

async fn lines(cluster: &Cluster, jobs: &Jobs) -> Vec<String> {
    let current = async || jobs.log(&job(), 0).await.ok().filter(|part| part.is_current);
    let lines = cluster.until("the log", current).await.lines;
    lines.into_iter().map(|line| line.rsplit("UTC: ").next().unwrap().into()).collect()
}

#[test]
fn a_follower_reads_each_line_once_through_the_loss_of_the_leader_that_wrote_them() {
    on_every_store(async |cluster, [leader, next, reader]| {
        let reader = cluster.ready(reader).await;
        let first = Author::on(cluster, leader, 0).await;
        let mut followed = Vec::new();
        let mut from = 0;
        let mut print = async |author: &Author, round: u64| {
            author.journal.write(format!("round {round}\n").as_bytes());
            author.journal.measure(round, Source::Train, &[("loss".into(), Some(round as f64))]);
            let line = format!("round {round}");
            let has_it =
                async || reader.log(&job(), from).await.ok().filter(|part| part.lines.contains(&line));
            let part = cluster.until("the line", has_it).await;
            followed.extend(part.lines);
            from = part.next;
        };
        for round in 1..=20 {
            print(&first, round).await;
        }
        drop(first);
        cluster.kill(leader);
        print(&Author::on(cluster, next, 18).await, 19).await;

        assert_eq!(followed, reader.log(&job(), 0).await.unwrap().lines);
        let mut expected = vec![format!("started on node {leader} ---")];
        expected.extend((1..=20).map(|round| format!("round {round}")));
        let warning = "the last lines before this may be missing";
        expected.extend([
            format!("node {leader} fell silent; no save is known to be lost ---"),
            format!("failover from node {leader} to node {next}; {warning} ---"),
            "round 19".into(),
        ]);
        assert_eq!(lines(cluster, &reader).await, expected);
        let metrics = reader.metrics(&job()).await.unwrap();
        assert!(metrics.series["loss"][&Source::Train].points.keys().copied().eq(1..=19));
        assert_eq!(metrics.failovers, [Failover { round: 18, from: leader, to: next }]);
    });
}

#[test]
fn the_log_of_any_job_says_who_ran_it_and_why_that_ended() {
    on_every_store(async |cluster, [leader, second, third]| {
        let mut failing = Trainer::on(cluster, second).await;
        let token = failing.token().await;
        failing.jobs.release(&job(), token, Release::Failed("exit status: 1".into())).await.unwrap();
        let output: String = (0..60).map(|line| format!("\x1b[31m{line}\n")).collect();
        for _ in 0..2 {
            failing.jobs.log_failed_output(&job(), token, output.clone()).await.unwrap();
        }
        let reader = cluster.ready(third).await;
        assert_eq!(reader.log_failed_output(&job(), token, output).await, Err(Error::LeaseLost));

        Trainer::on(cluster, second).await.token().await;
        let vanished =
            async || reader.statuses().await.ok()?.pop()?.events.pop_if(|last| last.version.is_none());
        let pending = cluster.until("the end of the program", vanished).await;

        let mut doomed = Trainer::on(cluster, leader).await;
        doomed.token().await;
        cluster.kill(leader);
        let mut last = Trainer::on(cluster, third).await;
        last.token().await;
        reader.change(&job(), Change::Rollback { round: 1 }).await.unwrap();

        let mut expected = vec![
            format!("started on node {second} ---"),
            format!("failed on node {second}: exit status: 1 ---"),
        ];
        expected.push(format!("--- the last output of the command that failed on node {second} ---"));
        expected.extend((10..60).map(|line| line.to_string()));
        let no_loss = "no save is known to be lost";
        assert_eq!(pending.text, format!("ended on node {second} without releasing the lease; {no_loss}"));
        expected.extend([
            format!("restarted on node {second} ---"),
            format!("{} ---", pending.text),
            format!("failover from node {second} to node {leader} ---"),
            format!("node {leader} fell silent; {no_loss} ---"),
            format!("failover from node {leader} to node {third} ---"),
            format!("the lease of node {third} was revoked; {no_loss} ---"),
            "rolled back to round 1 ---".into(),
        ]);
        assert_eq!(lines(cluster, &reader).await, expected);
    });
}

#[test]
fn a_write_whose_answer_is_lost_is_stored_once() {
    on_every_store(async |cluster, [_, holder, _]| {
        let author = Author::on(cluster, holder, 0).await;
        cluster.set_link(20, None);
        let mut expected = vec![format!("started on node {holder} ---")];
        for delay_ms in (0..100).step_by(5) {
            expected.push(format!("line {delay_ms}"));
            author.journal.write(format!("line {delay_ms}\n").as_bytes());
            let _ = tokio::time::timeout(Duration::from_millis(delay_ms), author.close()).await;
            author.close().await;
        }
        assert_eq!(lines(cluster, &author.trainer.jobs).await, expected);
    });
}

#[test]
fn a_deleted_job_has_no_log_and_its_old_holder_writes_none() {
    on_every_store(async |cluster, [leader, holder, _]| {
        let jobs = cluster.ready(leader).await;
        let old = Author::on(cluster, holder, 0).await;
        old.journal.write(b"secret\n");
        old.close().await;
        jobs.change(&job(), Change::Delete).await.unwrap();
        old.journal.write(b"late\n");
        old.close().await;
        assert_eq!(lines(cluster, &jobs).await, [""; 0]);
        assert!(jobs.store().known().iter().all(|record| record.bytes == 0));

        let new = Author::on(cluster, leader, 0).await;
        new.journal.write(b"new\n");
        new.close().await;
        assert_eq!(lines(cluster, &jobs).await, [format!("started on node {leader} ---"), "new".into()]);
    });
}

#[test]
fn a_chatty_app_has_a_bounded_log_that_counts_what_it_drops() {
    on_every_store(async |cluster, [leader, ..]| {
        let author = Author::on(cluster, leader, 0).await;
        let text = "x".repeat(5000);
        for number in 0..1000 {
            author.journal.write(format!("{number} {text}\n").as_bytes());
            sleep(Duration::from_millis(10)).await;
        }
        author.close().await;
        let lines = lines(cluster, &author.trainer.jobs).await;
        // The heading has been dropped too.
        let mut next = -1;
        for line in &lines {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["---", dropped, ..] => next += dropped.parse::<i32>().unwrap(),
                [number, _] if number == next.to_string() => next += 1,
                _ => panic!("expected line {next}: {line:.20}"),
            }
        }
        assert_eq!(next, 1000);
        assert!((MAX_LOG_BYTES * 9 / 10..MAX_LOG_BYTES).contains(&lines.concat().len()));
    });
}

#[test]
fn an_app_that_prints_all_the_time_writes_little() {
    on_every_store(async |cluster, [leader, other, _]| {
        let author = Author::on(cluster, leader, 0).await;
        let print = async |seconds: u32| {
            let before = cluster.host(other).disk.written_bytes();
            for number in 0..2 * seconds {
                author.journal.write(format!("{number:80}\n").as_bytes());
                sleep(Duration::from_millis(500)).await;
            }
            (cluster.host(other).disk.written_bytes() - before) / u64::from(seconds)
        };
        let burst = print(40).await;
        let sustained = print(160).await;
        println!("{burst} and {sustained} bytes per second");
        assert!(sustained < 6000, "{sustained} bytes per second");
    });
}

#[test]
fn a_job_has_failed_only_when_no_host_stands_by() {
    on_every_store(async |cluster, [leader, holder, spare]| {
        let jobs = cluster.ready(spare).await;
        let mut trainer = Trainer::on(cluster, holder).await;
        let token = trainer.token().await;
        let own = trainer.jobs.stand_by(job());
        let standby = jobs.stand_by(job());
        let machine = Machine::new("trainer 1".into(), MachineState::Broken, Some("no\x1b[2J torch"));
        let listed = machine.clone();
        trainer.jobs.show_machines(&job(), token, move || vec![listed.clone()]).unwrap();
        let _dying = cluster.ready(leader).await.stand_by(job());
        let status = async |state: JobState, standbys: &[NodeId]| {
            let found = async || {
                let status = jobs.statuses().await.ok()?.pop()?;
                let is_listed = standbys.iter().all(|node| status.standbys.contains(node));
                (status.state == state && is_listed && status.standbys.len() == standbys.len())
                    .then_some(status)
            };
            cluster.until("the status", found).await
        };
        assert_eq!(status(JobState::Running, &[leader, spare]).await.machines, [machine]);
        trainer.jobs.release(&job(), token, Release::Failed("KeyError".into())).await.unwrap();
        drop((trainer, own));
        cluster.kill(leader);
        status(JobState::Waiting, &[spare]).await;
        drop(standby);
        assert_eq!(status(JobState::Failed, &[]).await.last_error.as_deref(), Some("KeyError"));
    });
}
