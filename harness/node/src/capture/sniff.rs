//! Reads and counts the packets of a [`Ring`] on a dedicated thread.
//!
//! The thread drains the ring and then sleeps for a fixed time. It does not wake up for every packet, because
//! that would preempt the measured process a thousand times a second.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pnet_datalink::NetworkInterface;

use super::ring::Ring;
use super::tally::Tally;
use super::{InterfaceCounts, Interval, Settings, filter, interfaces};
use crate::{clock, offload};

/// Size of the ring buffer in bytes, enough for the headers of 32,768 packets. The buffer counts towards the
/// resident memory of the capturing process.
pub const BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// How long the capture thread sleeps after it has emptied the ring. The ring does not overflow meanwhile: at
/// 1 Gbit/s about 3,300 full packets arrive, a tenth of its capacity. Because of the sleep, a packet that
/// arrives just before the end of a one-second interval may be counted in the next interval.
const REST: Duration = Duration::from_millis(40);
/// Maximum number of packets that the capture thread counts before it checks the time again.
const AT_ONCE: usize = 256;
/// How long a stopping capture may take to read the packets that remain in the ring.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(1);

/// Errors when starting a capture.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("there is no interface {name}; available interfaces: {others}")]
    NoInterface {
        name: String,
        /// The interfaces that exist.
        others: String,
    },
    #[error("a raw socket needs CAP_NET_RAW, which root has")]
    NotPermitted,
    #[error("more than {} ports", filter::MAX_PORTS)]
    TooManyPorts,
    #[error("cannot capture on {name}: {error}")]
    System { name: String, error: io::Error },
}

/// Reads the packets of one interface from a packet socket and counts them.
pub struct Sniffer {
    ring: Ring,
    tally: Tally,
    interface: String,
    mtu_bytes: u64,
    /// Whether the interface's offloads, which merge or split packets, have been off since the capture began.
    offloads_off: bool,
    base: InterfaceCounts,
    from_ns: u64,
}

impl fmt::Debug for Sniffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sniffer").field("interface", &self.interface).finish_non_exhaustive()
    }
}

impl Sniffer {
    /// Starts collecting packets.
    ///
    /// # Errors
    /// See [`CaptureError`].
    pub fn open(settings: &Settings) -> Result<Self, CaptureError> {
        if settings.ports.len() > filter::MAX_PORTS {
            return Err(CaptureError::TooManyPorts);
        }
        let name = settings.interface.clone();
        let failed = |error| CaptureError::System { name: name.clone(), error };
        let interface = find(&name)?;
        let program = filter::program(settings, interface.is_loopback());
        let ring =
            Ring::open(interface.index, &program, settings.buffer_bytes).map_err(|error| {
                match error.kind() {
                    io::ErrorKind::PermissionDenied => CaptureError::NotPermitted,
                    _ => failed(error),
                }
            })?;
        let base = InterfaceCounts::of(&name).map_err(failed)?;
        let tally = Tally::new(&settings.ports, settings.others);
        let mtu_bytes = offload::mtu_bytes(&name).map_err(failed)?;

        // Loopback carries packets of any size whatever its settings are, so treat it as if its offloads were
        // on.
        let offloads_off = !interface.is_loopback() && are_off(&name);
        let from_ns = clock::monotonic_ns();
        Ok(Self { ring, tally, interface: name, mtu_bytes, offloads_off, base, from_ns })
    }

    /// Counts the next packet. Returns false if there is none.
    ///
    /// # Errors
    /// If the socket has failed, for example because the interface is gone.
    pub fn step(&mut self) -> io::Result<bool> {
        let counted = self.ring.next(|packet| self.tally.packet(packet));
        if !counted {
            self.ring.check()?;
        }
        Ok(counted)
    }

    /// Counts a bounded batch of packets. Returns false if the ring is empty.
    fn steps(&mut self) -> io::Result<bool> {
        for _ in 0..AT_ONCE {
            if !self.step()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the counts since the last call.
    pub fn take(&mut self) -> Interval {
        let from_ns = std::mem::replace(&mut self.from_ns, clock::monotonic_ns());
        let counters = InterfaceCounts::of(&self.interface);
        self.offloads_off &= are_off(&self.interface);
        Interval {
            from_ns,
            until_ns: self.from_ns,
            counts: self.tally.take(),
            dropped_packets: self.ring.take_dropped(),
            exact: self.offloads_off && self.tally.longest_bytes() <= self.mtu_bytes,
            interface: counters.map(|counters| counters.since(self.base)).unwrap_or_default(),
            failure: None,
            last: false,
        }
    }

    /// Counts packets until `stop` is set and the ring is empty. Passes the counts to `tell` once per second.
    fn run(mut self, stop: &AtomicBool, mut tell: impl FnMut(Interval)) {
        let mut due = Instant::now() + INTERVAL;
        let mut drained_by = None;
        let failure = loop {
            match self.steps() {
                Ok(true) => {}
                Ok(false) if drained_by.is_some() => break None,
                Ok(false) => std::thread::sleep(REST),
                Err(error) => break Some(error.to_string()),
            }
            let now = Instant::now();
            if drained_by.is_none() && stop.load(Ordering::Acquire) {
                drained_by = Some(now + DRAIN_TIMEOUT);
                // Wait once more, because packets that were just sent may not have reached the ring yet.
                std::thread::sleep(REST);
            }
            if drained_by.is_some_and(|by| now > by) {
                break Some("packets came faster than they could be read".into());
            }
            if now >= due {
                due += INTERVAL;
                tell(self.take());
            }
        };
        tell(Interval { failure, last: true, ..self.take() });
    }
}

fn find(name: &str) -> Result<NetworkInterface, CaptureError> {
    let all = interfaces();
    let others = all.iter().map(|interface| interface.name.clone()).collect::<Vec<_>>().join(", ");
    all.into_iter()
        .find(|interface| interface.name == name)
        .ok_or_else(|| CaptureError::NoInterface { name: name.into(), others })
}

/// Returns whether all offloads of `interface` that merge packets are off.
fn are_off(interface: &str) -> bool {
    offload::state(interface).is_ok_and(|state| state.iter().all(|(_, on)| !on))
}

/// A running capture thread. Dropping it stops the thread.
#[derive(Debug)]
pub struct Capture {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Capture {
    /// Starts the capture. `tell` is called on the capture thread about every second, and once more at the
    /// end.
    ///
    /// # Errors
    /// See [`CaptureError`].
    pub fn start(
        settings: &Settings,
        tell: impl FnMut(Interval) + Send + 'static,
    ) -> Result<Self, CaptureError> {
        let sniffer = Sniffer::open(settings)?;
        let stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::Builder::new().name("capture".into()).spawn({
            let stop = stop.clone();
            move || sniffer.run(&stop, tell)
        });
        let failed = |error| CaptureError::System { name: settings.interface.clone(), error };
        Ok(Self { stop, thread: Some(thread.map_err(failed)?) })
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Asks the thread to drain the ring and exit. Does not wait.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Release);
    }

    /// Drains the ring and waits for the thread to exit.
    pub fn finish(mut self) {
        self.join();
    }

    fn join(&mut self) {
        self.stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the capture's thread panicked");
        }
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.join();
    }
}
