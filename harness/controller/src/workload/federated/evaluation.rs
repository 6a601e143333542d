//! Scores the model of each round on the job's test set, outside the job's time: in a simulation at once, because
//! virtual time stands still meanwhile, and otherwise after the nodes have exited.

use std::collections::{HashMap, VecDeque};
use std::fmt;

use anyhow::Context as _;
use node::client::Clients;
use node::spool::Spool;
use replication::Digest;
use schema::plan::{PlacementKind, Plan};
use schema::rows::Round;
use tempfile::TempDir;
use workloads::federated::{Evaluator, Score, TestSet};

use crate::progress::Progress;
use crate::run::{Controller, Stop};

pub(super) struct Evaluation {
    /// The built-in model's test set is read only when it is needed, because it may come from remote hosts.
    evaluator: Option<Box<dyn Evaluator>>,
    folder: TempDir,
    /// The finished rounds whose model waits in the spool.
    waiting: VecDeque<(u64, Digest)>,
    /// By the hexadecimal digits of the digest.
    scores: HashMap<String, Score>,
}

impl fmt::Debug for Evaluation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Evaluation").field("waiting", &self.waiting).finish_non_exhaustive()
    }
}

impl Evaluation {
    /// Creates the spool of `run`, whose nodes have not started yet.
    pub(super) fn prepare(run: &mut Controller, clients: Option<Clients>) -> anyhow::Result<Self> {
        // Not in /tmp, which may be in memory.
        let results = std::path::absolute(run.recorder.dir())?;
        let folder =
            TempDir::with_prefix_in("models-", results).context("cannot create a folder for models")?;
        run.placement.receive_into(Spool(folder.path().into()));
        run.spool = Some(folder.path().into());
        run.client_source = clients.as_ref().map(|clients| clients.source().into());

        let evaluator = clients.map(|clients| Box::new(clients) as Box<dyn Evaluator>);
        Ok(Self { evaluator, folder, waiting: VecDeque::new(), scores: HashMap::new() })
    }

    /// Adds the score of its model to `row`, if that has one.
    pub(super) fn fill_in(&self, row: &mut Round) {
        if let Some(score) = self.scores.get(&row.digest) {
            row.evaluate_examples = score.examples;
            row.loss = score.loss;
            row.accuracy = score.accuracy;
        }
    }

    pub(super) fn is_synthetic(&self) -> bool {
        self.evaluator.as_ref().is_some_and(|evaluator| evaluator.is_synthetic())
    }

    /// Records that `round` has ended with the model `digest`.
    pub(super) fn finished(&mut self, run: &Controller, round: u64, digest: Digest) -> anyhow::Result<()> {
        if run.trial.plan.placement == PlacementKind::Simulated {
            return self.evaluate(&run.trial.plan, &run.progress, round, digest);
        }
        self.waiting.push_back((round, digest));
        Ok(())
    }

    /// Scores the waiting models. Returns the signal that has cut this short, if any.
    pub(super) async fn catch_up(&mut self, run: &mut Controller) -> anyhow::Result<Option<Stop>> {
        if !self.waiting.is_empty() {
            run.progress.note("the job is over; evaluating its models (Ctrl-C skips this)");
        }

        while let Some((round, digest)) = self.waiting.pop_front() {
            let evaluated = self.evaluate(&run.trial.plan, &run.progress, round, digest);
            // Ctrl-C also ends Python, whose failure is then no news.
            if let Some(stop) = run.pending_stop().await {
                return Ok(Some(stop));
            }
            evaluated?;
        }
        Ok(None)
    }

    /// Gives up all waiting models but the newest.
    pub(super) fn hurry(&mut self) {
        self.waiting.drain(..self.waiting.len().saturating_sub(1));
    }

    fn evaluate(
        &mut self,
        plan: &Plan,
        progress: &Progress,
        round: u64,
        digest: Digest,
    ) -> anyhow::Result<()> {
        let spool = Spool(self.folder.path().into());
        let model = spool.take(digest);
        if self.scores.contains_key(&digest.to_hex()) {
            return Ok(());
        }
        let Some(model) = model else {
            progress.warn(&format!(
                "round {round} has no accuracy: its aggregator's host has not kept the model"
            ));
            return Ok(());
        };

        let evaluator = match &mut self.evaluator {
            Some(evaluator) => evaluator,
            unopened => {
                unopened.insert(Box::new(test_set(plan, &spool).context("cannot read the test set")?))
            }
        };
        let score = evaluator.evaluate(model.bytes());
        let score = score.with_context(|| format!("cannot evaluate the model of round {round}"))?;
        progress.evaluated(round, score, evaluator.is_synthetic());
        self.scores.insert(digest.to_hex(), score);
        Ok(())
    }
}

fn test_set(plan: &Plan, spool: &Spool) -> anyhow::Result<TestSet> {
    let job = plan.job().context("the plan has no job")?;
    let nodes = plan.initial_members();
    if !plan.has_remote_data() {
        return Ok(TestSet::read(job, nodes.len())?);
    }

    let share = |node| spool.test_examples(node).with_context(|| format!("node {node} has sent no examples"));
    let shares: Vec<_> = nodes.into_iter().map(share).collect::<anyhow::Result<_>>()?;
    Ok(TestSet::join(job, &shares)?)
}
