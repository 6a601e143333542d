//! Runs the [packet simulation](super::packets) on tokio's clock, with one task and one timer for all packets.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::packets::{MessageId, Packets};

/// The resolution of tokio's timers.
const TICK_NS: u64 = 1_000_000;

/// A handle to the packets of a network. Clones share them, so two planes can compete for bandwidth.
#[derive(Debug, Clone, Default)]
pub(super) struct Driver(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    packets: Packets,
    /// The time of the first message. Bandwidth traces are replayed from this time.
    start: Option<Instant>,
    task: JoinSet<()>,
    waker: Option<Waker>,
    /// The tick for which the task has set its timer.
    timer_tick: Option<u64>,
}

impl State {
    fn next_tick(&self) -> Option<u64> {
        self.packets.next_event_ns().map(|at_ns| at_ns.div_ceil(TICK_NS))
    }
}

impl Driver {
    /// Runs `action`, which must not depend on the time.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Packets) -> T) -> T {
        action(&mut self.0.lock().packets)
    }

    /// Advances the simulation to `now`, and runs `action`. Must be called inside a tokio runtime.
    pub(super) fn at<T>(&self, now: Instant, action: impl FnOnce(&mut Packets) -> T) -> T {
        let mut state = self.0.lock();
        let start = *state.start.get_or_insert(now);
        if state.task.is_empty() {
            state.task.spawn(drive(Arc::downgrade(&self.0), start));
        }

        state.packets.advance((now - start).as_nanos() as u64);
        let result = action(&mut state.packets);
        if state.next_tick() != state.timer_tick
            && let Some(waker) = state.waker.take()
        {
            waker.wake();
        }
        result
    }

    /// Waits until all bytes of `message` have arrived.
    pub(super) async fn arrival(&self, message: MessageId) {
        poll_fn(|context| self.with(|packets| packets.poll_arrival(message, context.waker()))).await;
    }
}

async fn drive(state: Weak<Mutex<State>>, start: Instant) {
    let mut timer = pin!(sleep_until(start));
    let driving = poll_fn(|context| {
        let Some(state) = state.upgrade() else { return Poll::Ready(()) };
        let mut state = state.lock();
        state.waker.get_or_insert_with(|| context.waker().clone());

        loop {
            state.packets.advance(start.elapsed().as_nanos() as u64);
            state.timer_tick = state.next_tick();
            let Some(tick) = state.timer_tick else { return Poll::Pending };
            timer.as_mut().reset(start + Duration::from_nanos(tick * TICK_NS));
            std::task::ready!(timer.as_mut().poll(context));
        }
    });
    driving.await;
}
