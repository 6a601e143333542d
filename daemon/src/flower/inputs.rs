//! What a job was started with, so that a job never resumes with another configuration unnoticed, and what a
//! person has accepted since.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use super::app::Project;
use super::config::{RunConfig, summarize};
use super::files::{Fingerprints, MAX_FINGERPRINTED, is_code, is_source};
use super::gate::escape;
use super::host::Host;
use super::machines::Presences;
use super::name_of;
use super::protocol::{Presence, Request};
use crate::Error;
use crate::jobs::Consent;

/// How long a machine may take to list its files. Those of the other machines are not recorded meanwhile.
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

/// The run config and the files with which a job was started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inputs {
    run_config: RunConfig,
    /// The files of the first host that ran the ServerApp.
    first: Fingerprints,
    /// The files of each machine when it first took part. Each may have its own data under the same names.
    machines: BTreeMap<u64, Fingerprints>,
    #[serde(default)]
    consent: Consent,
}

impl Inputs {
    pub(super) fn new(node: NodeId, project: &Project) -> Self {
        let run_config = project.run_config.clone();
        let first = project.files.clone();
        Self { run_config, machines: [(node.0, first.clone())].into(), first, consent: Consent::default() }
    }

    pub(super) fn accepted_causes(&self) -> BTreeSet<String> {
        self.consent.accepted_causes.clone()
    }

    /// Records the `files` of `node`, unless it has taken part before. Returns whether it is new.
    pub(super) fn add(&mut self, node: NodeId, files: &Fingerprints) -> bool {
        let is_new = !self.machines.contains_key(&node.0);
        self.machines.entry(node.0).or_insert_with(|| files.clone());
        is_new
    }

    /// Describes how the `files` of `node` differ from those that it had. A new machine's code and
    /// configuration are compared with those of the first host.
    pub(super) fn changed_files(&self, node: NodeId, files: &Fingerprints) -> Option<String> {
        summarize(match self.machines.get(&node.0) {
            Some(own) => changed(own, files, |_| true),
            None => changed(&self.first, files, |path| is_source(path)),
        })
    }

    /// Describes how `project` differs on `node`, or in a new submission if `node` is `None`.
    pub(crate) fn changes(&self, node: Option<NodeId>, project: &Project) -> Option<String> {
        if self.consent.allows_changes {
            return None;
        }
        let own = node.map_or(Some(&self.first), |node| self.machines.get(&node.0));
        let files =
            changed(own.unwrap_or(&self.first), &project.files, |path| own.is_some() || is_source(path));
        summarize([project.run_config.changes_from(&self.run_config), files].concat())
    }
}

/// Describes the edited files for which `selects` holds, and code that was added or removed. Other new or
/// missing files are usually the app's output.
fn changed(old: &Fingerprints, new: &Fingerprints, selects: impl Fn(&str) -> bool) -> Vec<String> {
    let edited = new.iter().filter_map(|(path, now)| match old.get(path) {
        Some(was) => (was != now && selects(path)).then(|| format!("{path} has changed")),
        None => is_code(path).then(|| format!("{path} is new")),
    });
    let removed = old.keys().filter(|path| is_code(path) && !new.contains_key(*path));
    edited.chain(removed.map(|path| format!("{path} is gone"))).collect()
}

/// Returns what the job was started with, if that is known.
pub(super) async fn read(host: &Host) -> Result<Option<Inputs>, Error> {
    Ok(host.jobs.inputs(host.app.job()).await?.and_then(|json| serde_json::from_slice(&json).ok()))
}

async fn write(host: &Host, token: u64, inputs: &Inputs) -> Result<(), Error> {
    let Ok(json) = serde_json::to_vec(inputs) else { unreachable!("plain data encodes") };
    host.jobs.record_inputs(host.app.job(), Some(token), &json).await
}

/// Records the `causes` for which the job stops, so that a person's [`Consent`] covers them.
pub(super) async fn await_consent(host: &Host, token: u64, causes: &BTreeSet<String>) -> Result<(), Error> {
    let Some(mut inputs) = read(host).await? else { return Ok(()) };
    inputs.consent.awaited_causes.clone_from(causes);
    write(host, token, &inputs).await
}

/// Says why this host must not resume the job without the user's consent.
///
/// It compares the files as they were when the host started. Then only a restart can stop a job, not a failover.
pub(super) fn refusal(host: &Host, inputs: &Inputs) -> Option<String> {
    let job = host.app.job();
    let changes = inputs.changes(Some(host.jobs.node().id()), &host.app.project)?;
    Some(format!(
        "Since the job started, {changes}. To continue it, run `checkpoint-store resume --job {job} --accept-changes`. \
         For a new run, use another --job"
    ))
}

/// Returns what the job was started with, and records it if the job is new. The inner error is a [`refusal`].
pub(super) async fn admit(host: &Host, token: u64, resumes: bool) -> Result<Result<Inputs, String>, Error> {
    let mut inputs = Inputs::new(host.jobs.node().id(), &host.app.project);
    if resumes && let Some(earlier) = read(host).await? {
        if !earlier.consent.allows_changes {
            return Ok(refusal(host, &earlier).map_or(Ok(earlier), Err));
        }
        inputs.consent.accepted_causes = earlier.consent.accepted_causes;
    }
    write(host, token, &inputs).await.map(|()| Ok(inputs))
}

/// Asks each machine for its files when it joins. Records those of a new machine, and warns of changes.
pub(super) async fn compare_machines(
    host: &Host,
    token: u64,
    mut inputs: Inputs,
    mut presences: watch::Receiver<Presences>,
    warn: &(dyn Fn(String) + Sync),
) -> ! {
    let mut present = BTreeSet::new();
    let mut answers = FuturesUnordered::new();
    let mut is_unsaved = false;
    presences.mark_changed();

    loop {
        tokio::select! {
            Ok(()) = presences.changed() => {
                let takes_part = |presence: &Result<_, _>| matches!(presence, Ok(Presence::Ready | Presence::ServesOnly));
                let now: BTreeSet<NodeId> =
                    presences.borrow().iter().filter(|(_, presence)| takes_part(presence)).map(|(node, _)| *node).collect();
                for &node in now.difference(&present) {
                    let answer = timeout(LIST_TIMEOUT, host.ask::<Fingerprints>(node, Request::Files));
                    answers.push(async move { (node, answer.await) });
                }
                present = now;
            }
            Some((node, answer)) = answers.next() => {
                if let Some(files) = answer.ok().and_then(Result::ok).filter(is_plausible) {
                    if let Some(changes) = inputs.changed_files(node, &files).as_deref().map(escape) {
                        warn(format!("warning: {} has other files than the job was started with: {changes}", name_of(node)));
                    }
                    is_unsaved |= inputs.add(node, &files);
                }
                if is_unsaved && answers.is_empty() {
                    is_unsaved = write(host, token, &inputs).await.is_err();
                }
            }
            else => std::future::pending().await,
        }
    }
}

/// Bounds what an untrusted machine can make the hosts store and print.
fn is_plausible(files: &Fingerprints) -> bool {
    let is_short_line = |text: &String| text.len() <= 256 && !text.contains(char::is_control);
    files.len() <= MAX_FINGERPRINTED
        && files.iter().all(|(path, hash)| is_short_line(path) && is_short_line(hash))
}

#[cfg(test)]
mod tests {
    use super::super::protocol::Code;
    use super::*;

    fn project(config: &str, files: &[(&str, &str)]) -> Project {
        Project {
            code: Code { job: "j".parse().unwrap(), digest: String::new() },
            run_config: RunConfig::parse(&[config.into()]).unwrap(),
            files: files.iter().map(|&(path, hash)| (path.into(), hash.into())).collect(),
        }
    }

    #[test]
    fn each_machine_has_its_own_data_but_the_same_configuration() {
        let mut inputs = Inputs::new(NodeId(1), &project("a=1", &[("c.yaml", "1"), ("d.csv", "1")]));
        let other_data = project("a=1", &[("c.yaml", "1"), ("d.csv", "2"), ("result.csv", "1")]);
        assert_eq!(inputs.changes(Some(NodeId(1)), &other_data).unwrap(), "d.csv has changed");
        assert_eq!(inputs.changes(None, &other_data).unwrap(), "d.csv has changed");
        assert_eq!(inputs.changes(Some(NodeId(2)), &other_data), None);
        assert!(inputs.add(NodeId(2), &other_data.files));

        let edited = project("a=2", &[("b.py", "1"), ("c.yaml", "2"), ("d.csv", "3")]);
        let sources = "a is 2 instead of 1, b.py is new, c.yaml has changed";
        assert_eq!(inputs.changes(Some(NodeId(3)), &edited).unwrap(), sources);
        assert!(!inputs.add(NodeId(2), &edited.files));
        assert_eq!(
            inputs.changes(Some(NodeId(2)), &edited).unwrap(),
            format!("{sources}, d.csv has changed")
        );
    }
}
