//! The load generator. It derives each client's operations and their schedule from the settings and a seed,
//! and runs them.
//!
//! With a rate, the load is open-loop: operations are scheduled at fixed times regardless of earlier ones,
//! and latency is measured from the scheduled time. This avoids coordinated omission when a server stalls.
//! Operations that a client could not start before the end are counted separately. Without a rate, the load
//! is closed-loop: a client starts its next operation when the previous one has finished.

use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use super::client::{Client, ClientError, Settings};
use super::history::{Ended, Kind, Log, NUMBER_BYTES, Operation, Stage, key, number, value};
use super::message::{Freshness, MAX_VALUE_BYTES};

/// Maximum value of [`Load::clients`].
pub const MAX_CLIENTS: u32 = 1024;
/// Maximum value of [`Load::entries`].
pub const MAX_ENTRIES: u32 = 1_000_000;
/// How long after the end of the load a client may still start overdue operations. Without this, a short
/// stall just before the end would count as a failure to reach the target rate.
const GRACE: Duration = Duration::from_millis(500);

/// The settings of a key-value benchmark, shared by all clients. Fields ending in `_ns` are in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Number of clients, each with its own connection. 0 disables the load.
    pub clients: u32,
    pub entries: u32,
    pub value_bytes: u32,
    /// Share of operations that read.
    pub read_ratio: f64,
    /// Share of operations that delete.
    pub delete_ratio: f64,
    /// Total operations per second over all clients, or `None` for a closed loop.
    pub rate: Option<f64>,
    pub duration_ns: u64,
    pub operation_timeout_ns: u64,
    pub freshness: Freshness,
    pub seed: u64,
}

/// A [`Load`] setting is outside its valid range.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{what} must be {range}, not {given}")]
pub struct OutOfRange {
    pub what: &'static str,
    pub range: String,
    pub given: String,
}

impl Load {
    /// Validates all settings.
    ///
    /// # Errors
    /// Returns the first setting that is out of range.
    pub fn validate(&self) -> Result<(), OutOfRange> {
        let between = |what, given: u64, min: u64, max: u64| {
            let error =
                || OutOfRange { what, range: format!("from {min} to {max}"), given: given.to_string() };
            if (min..=max).contains(&given) { Ok(()) } else { Err(error()) }
        };
        let share = |what, given: f64| {
            let error = || OutOfRange { what, range: "from 0 to 1".into(), given: given.to_string() };
            if (0.0..=1.0).contains(&given) { Ok(()) } else { Err(error()) }
        };

        between("clients", self.clients.into(), 0, MAX_CLIENTS.into())?;
        between("entries", self.entries.into(), 1, MAX_ENTRIES.into())?;
        between("value-size", self.value_bytes.into(), NUMBER_BYTES as u64, MAX_VALUE_BYTES as u64)?;
        share("read-ratio", self.read_ratio)?;
        share("delete-ratio", self.delete_ratio)?;
        share("read-ratio and delete-ratio together", self.read_ratio + self.delete_ratio)?;

        if let Some(rate) = self.rate.filter(|rate| !(rate.is_finite() && *rate > 0.0)) {
            return Err(OutOfRange { what: "rate", range: "above 0".into(), given: rate.to_string() });
        }
        Ok(())
    }

    /// Returns the client settings for this load.
    #[must_use]
    pub fn settings(&self) -> Settings {
        let timeout = Duration::from_nanos(self.operation_timeout_ns);
        // Limit one attempt to a fifth of the timeout, so that the client has time to try other nodes if a
        // node does not respond.
        Settings { attempt_timeout: timeout / 5, timeout, freshness: self.freshness, ..Settings::default() }
    }

    /// Returns the scheduled time of a client's `nth` operation, relative to the start, or `None` in a closed
    /// loop.
    fn due(&self, client: u32, nth: u64) -> Option<Duration> {
        let place = nth as f64 * f64::from(self.clients) + f64::from(client);
        self.rate.map(|rate| Duration::from_secs_f64(place / rate))
    }

    /// Returns the number of a client's operations that are scheduled before the end.
    fn all_due(&self, client: u32) -> u64 {
        let places = self.rate.unwrap_or(0.0) * self.duration_ns as f64 / 1e9;
        // The cast saturates, so a negative value becomes 0.
        ((places - f64::from(client)) / f64::from(self.clients.max(1))).ceil() as u64
    }
}

/// Generates the operations of one client.
#[derive(Debug)]
struct Generator {
    load: Load,
    rng: ChaCha8Rng,
}

impl Generator {
    fn new(load: Load, client: u32) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(load.seed);
        rng.set_stream(u64::from(client) + 1);
        Self { load, rng }
    }

    fn next(&mut self) -> (Kind, u32) {
        let kind = match self.rng.random::<f64>() {
            share if share < self.load.read_ratio => Kind::Get,
            share if share < self.load.read_ratio + self.load.delete_ratio => Kind::Delete,
            _ => Kind::Set,
        };
        (kind, self.rng.random_range(0..self.load.entries))
    }
}

/// Returns the current time in nanoseconds, for the timestamps of a history.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// One client's connection to the store under test, which may be this project's store or an external one.
pub trait KeyValueStore {
    /// Reads `key`. As with `set` and `delete`, an error indicates whether the operation may have taken
    /// effect.
    fn get(&mut self, key: &str) -> impl Future<Output = Result<Option<bytes::Bytes>, Ended>> + Send;
    fn set(&mut self, key: &str, value: bytes::Bytes) -> impl Future<Output = Result<(), Ended>> + Send;
    fn delete(&mut self, key: &str) -> impl Future<Output = Result<(), Ended>> + Send;
    /// Returns the id of the node that was contacted last.
    fn last_node(&self) -> u64;
    /// Returns the number of requests sent so far.
    fn requests(&self) -> u64;
}

impl KeyValueStore for Client {
    async fn get(&mut self, key: &str) -> Result<Option<bytes::Bytes>, Ended> {
        Self::get(self, key).await.map_err(|error| ended(&error))
    }

    async fn set(&mut self, key: &str, value: bytes::Bytes) -> Result<(), Ended> {
        Self::set(self, key, value).await.map(drop).map_err(|error| ended(&error))
    }

    async fn delete(&mut self, key: &str) -> Result<(), Ended> {
        Self::delete(self, key).await.map(drop).map_err(|error| ended(&error))
    }

    fn last_node(&self) -> u64 {
        self.at().0
    }

    fn requests(&self) -> u64 {
        self.tally().attempts
    }
}

fn ended(error: &ClientError) -> Ended {
    tracing::debug!(%error, "an operation failed");
    if error.maybe() { Ended::Unknown } else { Ended::Failed }
}

/// Runs one client's share of the load against a [`KeyValueStore`].
pub struct Runner<D> {
    load: Load,
    client: u32,
    store: D,
    generator: Generator,
    clock: Clock,
    written: u64,
    not_begun: u64,
    log: Log,
}

impl<D> std::fmt::Debug for Runner<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").field("client", &self.client).finish_non_exhaustive()
    }
}

/// Creates one runner for each of `stores`. Each operation is added to `log` as soon as it finishes.
#[must_use]
pub fn runners<D: KeyValueStore>(load: Load, stores: Vec<D>, clock: &Clock, log: &Log) -> Vec<Runner<D>> {
    let runner = |(client, store): (u32, D)| Runner {
        load,
        client,
        store,
        generator: Generator::new(load, client),
        clock: clock.clone(),
        written: 0,
        not_begun: 0,
        log: log.clone(),
    };
    (0..).zip(stores).map(runner).collect()
}

impl<D: KeyValueStore> Runner<D> {
    /// Writes each of the keys that are assigned to this client once, before the load starts.
    pub async fn fill(&mut self) {
        for key in (self.client..self.load.entries).step_by(self.load.clients as usize) {
            self.operate(Stage::Fill, Kind::Set, key, None).await;
        }
    }

    /// Runs the load from `begin` until its duration is over.
    pub async fn run(&mut self, begin: Instant) {
        let until = begin + Duration::from_nanos(self.load.duration_ns);
        sleep_until(begin).await;
        for nth in 0.. {
            let due = self.load.due(self.client, nth);
            let at = due.map_or_else(Instant::now, |due| begin + due);
            if at >= until {
                return;
            }
            if Instant::now() >= until + GRACE {
                self.not_begun = self.load.all_due(self.client).saturating_sub(nth);
                return;
            }
            sleep_until(at).await;
            let (kind, key) = self.generator.next();
            // The clock may run at another rate than the timers, so an offset from the start would drift.
            let intended = due.map(|_| (self.clock)().saturating_sub(at.elapsed().as_nanos() as u64));
            self.operate(Stage::Load, kind, key, intended).await;
        }
    }

    /// Reads each of the keys that are assigned to this client once, after the load has ended.
    pub async fn verify(&mut self) {
        for key in (self.client..self.load.entries).step_by(self.load.clients as usize) {
            self.operate(Stage::Verify, Kind::Get, key, None).await;
        }
    }

    /// Returns the number of scheduled operations that never started because earlier ones took too long.
    #[must_use]
    pub fn not_begun(&self) -> u64 {
        self.not_begun
    }

    async fn operate(&mut self, stage: Stage, kind: Kind, number_of_key: u32, intended: Option<u64>) {
        let name = key(number_of_key);
        let before = self.store.requests();
        let start_ns = (self.clock)();
        self.written += u64::from(kind == Kind::Set);
        let written = ((u64::from(self.client) + 1) << 40) | self.written;

        let mut under_way = self.log.begin(Operation {
            stage,
            client: self.client,
            key: number_of_key,
            kind,
            value: (kind == Kind::Set).then_some(written),
            intended_ns: intended.unwrap_or(start_ns).min(start_ns),
            start_ns,
            end_ns: start_ns,
            ended: Ended::Unknown,
            node: 0,
            attempts: 1,
        });

        let operation = &mut under_way.operation;
        let ended = match kind {
            Kind::Get => self.store.get(&name).await.map(|found| {
                // `u64::MAX` marks a value that no benchmark client wrote.
                operation.value = found.map(|found| number(&found).unwrap_or(u64::MAX));
            }),
            Kind::Set => self.store.set(&name, value(written, self.load.value_bytes as usize)).await,
            Kind::Delete => self.store.delete(&name).await,
        };

        operation.end_ns = (self.clock)();
        operation.ended = ended.err().unwrap_or(Ended::Ok);
        operation.node = self.store.last_node();
        operation.attempts = self.store.requests() - before;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn load() -> Load {
        Load {
            clients: 4,
            entries: 100,
            value_bytes: 100,
            read_ratio: 0.5,
            delete_ratio: 0.1,
            rate: None,
            duration_ns: 1_000_000_000,
            operation_timeout_ns: 5_000_000_000,
            freshness: Freshness::Index,
            seed: 7,
        }
    }

    fn drawn(load: Load, count: usize) -> Vec<(Kind, u32)> {
        let mut generator = Generator::new(load, 0);
        (0..count).map(|_| generator.next()).collect()
    }

    #[test]
    fn operations_are_deterministic_and_match_the_ratios() {
        let operations = drawn(load(), 10_000);
        assert_eq!(operations, drawn(load(), 10_000));
        let share = |kind| operations.iter().filter(|(drawn, _)| *drawn == kind).count() as f64 / 10_000.0;
        assert!((share(Kind::Get) - 0.5).abs() < 0.03 && (share(Kind::Delete) - 0.1).abs() < 0.02);
        assert!((0..100).all(|key| operations.iter().any(|(_, drawn)| *drawn == key)));
    }

    #[test]
    fn the_rate_determines_the_schedule() {
        let open = Load { rate: Some(1000.0), ..load() };
        assert_eq!(open.due(0, 0), Some(Duration::ZERO));
        assert_eq!(open.due(3, 2), Some(Duration::from_millis(11)));
        assert_eq!(load().due(3, 2), None);
        let all: Vec<u64> = (0..4).map(|client| open.all_due(client)).collect();
        assert_eq!(all, [250; 4], "of 1000 in a second");
        let few = Load { rate: Some(2.0), ..load() };
        assert_eq!((0..4).map(|client| few.all_due(client)).collect::<Vec<_>>(), [1, 1, 0, 0]);
    }

    /// A store whose operations take 100 ms.
    struct Slow;

    impl KeyValueStore for Slow {
        async fn get(&mut self, _: &str) -> Result<Option<bytes::Bytes>, Ended> {
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok(None)
        }

        async fn set(&mut self, key: &str, _: bytes::Bytes) -> Result<(), Ended> {
            self.get(key).await.map(drop)
        }

        async fn delete(&mut self, key: &str) -> Result<(), Ended> {
            self.get(key).await.map(drop)
        }

        fn last_node(&self) -> u64 {
            1
        }

        fn requests(&self) -> u64 {
            0
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_run_stops_on_time_and_counts_skipped_operations() {
        let load = Load { rate: Some(1000.0), ..load() };
        let log = Log::default();
        let clock: Clock = Arc::new(|| 0);
        let begin = Instant::now();
        let mut clients = runners(load, vec![Slow, Slow, Slow, Slow], &clock, &log);
        for client in &mut clients {
            client.run(begin).await;
        }
        assert!(begin.elapsed() <= Duration::from_millis(1600), "{:?}", begin.elapsed());
        let not_begun: u64 = clients.iter().map(Runner::not_begun).sum();
        assert_eq!(log.take().len() as u64 + not_begun, 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_outruns_the_timers_adds_no_waiting_time() {
        let load = Load { clients: 1, rate: Some(5.0), ..load() };
        let log = Log::default();
        let begin = Instant::now();
        let clock: Clock = Arc::new(move || begin.elapsed().as_nanos() as u64 / 100 * 101);

        runners(load, vec![Slow], &clock, &log)[0].run(begin).await;

        let latencies_ns: Vec<u64> = log.take().iter().map(Operation::latency_ns).collect();
        assert_eq!(latencies_ns, [101_000_000; 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_operation_has_an_unknown_outcome() {
        let log = Log::default();
        let clock: Clock = Arc::new(|| 0);
        let mut clients = runners(load(), vec![Slow], &clock, &log);
        let _ = tokio::time::timeout(Duration::from_millis(250), clients[0].fill()).await;
        let ended: Vec<Ended> = log.take().iter().map(|operation| operation.ended).collect();
        assert_eq!(ended, [Ended::Ok, Ended::Ok, Ended::Unknown]);
    }

    #[test]
    fn settings_out_of_range_are_named() {
        assert_eq!(load().validate(), Ok(()));
        let error = |load: Load| load.validate().unwrap_err().to_string();
        assert_eq!(error(Load { clients: 1025, ..load() }), "clients must be from 0 to 1024, not 1025");
        assert_eq!(error(Load { value_bytes: 3, ..load() }), "value-size must be from 16 to 65536, not 3");
        assert!(error(Load { read_ratio: 0.95, ..load() }).contains("together"));
        assert!(error(Load { rate: Some(f64::NAN), ..load() }).starts_with("rate must be above 0"));
    }
}
