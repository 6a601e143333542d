//! The task that performs the consensus core's actions: it runs the timers, flushes the log before sending,
//! and applies decided blocks to this member's state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_malachitebft_core_consensus::Input;
use arc_malachitebft_core_types::{Round, Timeout, TimeoutKind};
use replication::Epoch;
use replication::blobs::provision_timeout;
use replication::event::StoreEvent;
use storage::StorageError;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use transport::liveness::{self, Follower};

use super::context::{Ledger, Proposal, Value};
use super::core::{Action, Core};
use super::message::{Entry, Message, checked};
use super::node::{Caught, Event, Node};

/// The consensus task of a member.
pub(super) struct Driver {
    pub(super) node: Arc<Node>,
    pub(super) core: Core,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) caught: mpsc::Receiver<Caught>,
    pub(super) liveness: Follower,
    timers: Vec<(Timeout, Instant)>,
    /// The round in which this node is the proposer, while it has nothing to propose yet.
    turn: Option<Round>,
    /// Number of entries in the write-ahead log for the block that is being voted on.
    logged: u64,
    /// Whether the write-ahead log has entries that must be flushed before the next message is sent.
    unflushed: bool,
}

impl Driver {
    pub(super) fn new(
        node: Arc<Node>,
        core: Core,
        events: mpsc::Receiver<Event>,
        caught: mpsc::Receiver<Caught>,
        liveness: Follower,
    ) -> Self {
        Self {
            node,
            core,
            events,
            caught,
            liveness,
            timers: Vec::new(),
            turn: None,
            logged: 0,
            unflushed: false,
        }
    }

    /// Takes part in consensus until the store closes. After a restart, `log` holds the write-ahead log of
    /// the block that this node was voting on.
    pub(super) async fn run(mut self, log: Vec<Entry>) -> Result<(), StorageError> {
        self.logged = log.len() as u64;
        let mut connected = self.node.context.transport.connected();
        // Wait for a quorum, or this member would suspect peers that have not started yet.
        while !self.node.has_quorum(&connected.borrow_and_update().clone()) {
            tokio::select! {
                biased;
                caught = self.caught.recv() => match caught {
                    Some(caught) => _ = self.catch_up(caught),
                    None => return Ok(()),
                },
                changed = connected.changed() => if changed.is_err() { return Ok(()) },
            }
        }

        self.begin(log).await?;
        loop {
            self.liveness.follow(self.node.current());
            let due = self.timers.iter().map(|(_, due)| *due).min();
            let timer = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                caught = self.caught.recv() => match caught {
                    Some(caught) => if self.catch_up(caught) { self.begin(Vec::new()).await? },
                    None => return Ok(()),
                },
                event = self.events.recv() => match event {
                    Some(Event::Message(message)) => self.input(message.into()).await?,
                    Some(Event::Checked(proposal)) => self.input(checked(proposal, true)).await?,
                    None => return Ok(()),
                },
                () = self.node.changed.notified() => {
                    let actions = self.propose();
                    self.perform(actions, true).await?;
                }
                epoch = self.liveness.ended() => self.suspect_after_crash(epoch).await?,
                () = timer => self.elapse().await?,
            }
        }
    }

    /// Starts voting on the next block, or resumes from `log`.
    async fn begin(&mut self, log: Vec<Entry>) -> Result<(), StorageError> {
        let (height, turns) = {
            let mut state = self.node.state();
            state.contact = Instant::now();
            (state.chain.height() + 1, state.chain.turns())
        };
        let of_height =
            |entry: &Entry| !matches!(entry, Entry::Message(message) if message.height() != height);
        if log.is_empty() || !log.iter().all(of_height) {
            let actions = self.core.begin(height, turns);
            return self.perform(actions, true).await;
        }
        self.logged = log.len() as u64;
        let proposals: Vec<Proposal> = log.iter().filter_map(proposal).cloned().collect();
        let mut actions = self.core.resume(height, turns, log);
        for proposal in proposals {
            actions.extend(self.check(proposal));
        }
        self.perform(actions, false).await
    }

    async fn input(&mut self, input: Input<Ledger>) -> Result<(), StorageError> {
        let actions = self.core.step(input);
        self.perform(actions, true).await
    }

    /// Performs `actions` and any further actions that they cause.
    async fn perform(&mut self, actions: Vec<Action>, live: bool) -> Result<(), StorageError> {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                Action::Log(entry) => {
                    self.node.journal.log(self.logged, &entry);
                    self.logged += 1;
                    self.unflushed = self.node.journal.is_durable();
                    self.note_vote(&entry);
                    if let Some(proposal) = proposal(&entry) {
                        actions.extend(self.check(proposal.clone()));
                    }
                }
                Action::Send(message) => {
                    if std::mem::take(&mut self.unflushed) {
                        self.node.flushing.store(true, Ordering::Relaxed);
                        self.node.journal.flush().await?;
                        self.node.flushing.store(false, Ordering::Relaxed);
                    }
                    self.node.tell_all(&message);
                }
                Action::Arm(timeout) => self.arm(timeout),
                Action::Disarm(timeout) => self.timers.retain(|(armed, _)| *armed != timeout),
                Action::DisarmAll => self.timers.clear(),
                Action::Round(round) => {
                    self.turn = None;
                    self.node.state().follows &= round == Round::ZERO;
                }
                Action::Propose(round) => {
                    self.turn = Some(round);
                    actions.extend(self.propose());
                }
                Action::Accuse(node) => {
                    let reason = "it signed two messages that contradict each other".into();
                    self.node.context.observer.observe(StoreEvent::Refused { from: node, reason });
                }
                Action::Decided(block) => {
                    self.node.append(block, live, std::mem::take(&mut self.logged));
                    self.liveness.follow(self.node.current());
                    let (height, turns) = {
                        let state = self.node.state();
                        (state.chain.height() + 1, state.chain.turns())
                    };
                    actions.extend(self.core.begin(height, turns));
                }
            }
        }
        Ok(())
    }

    /// If `entry` is a proposal or a vote, sets or extends the deadline for deciding the block. After the
    /// deadline, heartbeats no longer reset the election timeout, so an aggregator that sends heartbeats but
    /// gets no block decided is replaced.
    fn note_vote(&self, entry: &Entry) {
        let timeout = self.node.suspicion_timeout();
        let now = Instant::now();
        let due = match entry {
            Entry::Message(Message::Proposal(proposal, _)) => {
                let bytes = proposal.value.block().content.puts.iter().map(|record| record.bytes).sum();
                now + timeout + provision_timeout(bytes, self.node.context.config.nodes.len())
            }
            Entry::Message(Message::Vote(..)) => now + timeout,
            _ => return,
        };
        let mut state = self.node.state();
        state.decision_due = state.decision_due.max(Some(due));
    }

    /// Validates a proposed block. If the bytes of its checkpoints are missing, a background task waits for them
    /// and reports the result later.
    fn check(&mut self, proposal: Proposal) -> Vec<Action> {
        let local = self.node.context.local();
        let height = self.core.height();
        if proposal.node.0 == local || proposal.height.0 != height {
            return Vec::new();
        }
        let verdict = self.node.state().chain.check(proposal.value.block(), self.node.signer.as_ref());
        if let Err(reason) = verdict {
            let reason = format!("it proposed a block that is not valid: {reason}");
            self.node.context.observer.observe(StoreEvent::Refused { from: proposal.node.0, reason });
            return self.core.step(checked(proposal, false));
        }

        // The flush of the log before the vote also makes the bytes and this promise durable.
        if self.node.promise(&proposal.value.block().content) {
            return self.core.step(checked(proposal, true));
        }
        self.node.context.spawn(self.node.clone().obtain(proposal, height));
        Vec::new()
    }

    /// Proposes a block, if it is this node's turn and there is something to propose.
    fn propose(&mut self) -> Vec<Action> {
        let Some(round) = self.turn else { return Vec::new() };
        let local = self.node.context.local();
        let content = {
            let mut state = self.node.state();
            // A leaving node skips its turn, so that it does not become the aggregator.
            if self.node.context.is_leaving() && !state.leads {
                None
            } else {
                state.next_content(local, round)
            }
        };
        let Some(content) = content else { return Vec::new() };
        self.turn = None;
        self.core.propose(round, Value::new(content.signed_by(local, self.node.signer.as_ref())))
    }

    fn arm(&mut self, timeout: Timeout) {
        let node = &self.node;
        let round = timeout.round.as_u32().unwrap_or(0);
        let after = match timeout.kind {
            TimeoutKind::Propose if round == 0 => {
                let state = node.state();
                if state.leads {
                    return;
                }
                self.timers.push((timeout, state.contact + node.suspicion_timeout()));
                return;
            }
            TimeoutKind::Propose => node.round_timeout() * round,
            TimeoutKind::Prevote | TimeoutKind::Precommit => {
                liveness::stagger(node.context.transport.as_ref()) * (round + 1)
            }
            TimeoutKind::Rebroadcast => node.round_timeout(),
            TimeoutKind::FinalizeHeight(_) => Duration::ZERO,
        };
        self.timers.push((timeout, Instant::now() + after));
    }

    async fn elapse(&mut self) -> Result<(), StorageError> {
        let now = Instant::now();
        let Some(at) = self.timers.iter().position(|(_, due)| *due <= now) else { return Ok(()) };
        let (timeout, _) = self.timers.swap_remove(at);

        if timeout == Timeout::propose(Round::ZERO) {
            let mut state = self.node.state();
            let due = state.contact + self.node.suspicion_timeout();
            if now < due {
                drop(state);
                self.timers.push((timeout, due));
                return Ok(());
            }

            state.follows = false;
            let silence_ns = Some(u64::try_from((now - state.contact).as_nanos()).unwrap_or(u64::MAX));
            let epoch = state.chain.epoch();
            if let Some(suspect) =
                epoch.filter(|_| state.chain.members().contains(&self.node.context.local()))
            {
                self.node.context.timers.suspect(suspect.node, now - state.contact);
                self.node.context.observer.observe(StoreEvent::Suspected {
                    epoch,
                    silence_ns,
                    connection_closed: false,
                });
            }
        }

        // Without an aggregator, only the votes show how crowded the network is.
        if !self.node.state().follows {
            self.node.context.timers.adapt_pace();
        }
        self.input(Input::TimeoutElapsed(timeout)).await
    }

    /// Suspects the aggregator immediately, after the liveness connection has reported its crash.
    async fn suspect_after_crash(&mut self, epoch: Epoch) -> Result<(), StorageError> {
        let silence_ns = {
            let mut state = self.node.state();
            if state.chain.epoch() != Some(epoch) || !state.follows {
                return Ok(());
            }
            state.follows = false;
            u64::try_from(state.contact.elapsed().as_nanos()).ok()
        };
        self.node.context.observer.observe(StoreEvent::Suspected {
            epoch: Some(epoch),
            silence_ns,
            connection_closed: true,
        });
        self.input(Input::TimeoutElapsed(Timeout::propose(Round::ZERO))).await
    }

    /// Applies a block or snapshot fetched from a peer. Returns whether the height has advanced.
    fn catch_up(&mut self, caught: Caught) -> bool {
        let (height, turns) = {
            let state = self.node.state();
            (state.chain.height(), state.chain.turns())
        };
        match caught {
            Caught::Block(block) => {
                let next = block.height() == height + 1 && block.is_proven(&turns, self.node.signer.as_ref());
                if next {
                    self.node.append(block, false, std::mem::take(&mut self.logged));
                }
                next
            }
            Caught::Snapshot(snapshot, chain) => {
                let later = snapshot.height > height;
                if later {
                    self.node.install(snapshot, chain, std::mem::take(&mut self.logged));
                }
                later
            }
        }
    }
}

fn proposal(entry: &Entry) -> Option<&Proposal> {
    match entry {
        Entry::Message(Message::Proposal(proposal, _)) => Some(proposal),
        _ => None,
    }
}
