//! Our clock, by which leases are counted (protocol section 2). Time services bend the clock behind [`Instant::now`] by up to 8 %, and it stands
//! still while the machine is suspended: a lease would seem to last longer than it does. This one neither bends nor stops.
//!
//! It gives the runtime's `Instant`, so that all that counts with it goes on as before. Such an instant means something on this clock only: timers
//! of the runtime are not set to it, but by [`sleep_until`].
#![allow(clippy::disallowed_methods, reason = "it gives the runtime's instants")]

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// So often a suspension is looked for: timers stand still in one, too.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Tells those who sleep that the machine was suspended.
static RESUMED: Notify = Notify::const_new();

/// The present instant.
pub fn now() -> Instant {
    static EPOCH: OnceLock<(Instant, Duration)> = OnceLock::new();
    if cfg!(test) {
        // The runtime's, which tests can stop.
        return Instant::now();
    }
    let (epoch, began) = EPOCH.get_or_init(|| (Instant::now(), system::now()));
    *epoch + system::now().saturating_sub(*began)
}

/// What [`Instant::now`] shows when this clock shows `at`, unless the machine is suspended before that.
pub fn for_others(at: Instant) -> Instant {
    if cfg!(test) {
        return at;
    }
    let (ours, theirs) = (now(), Instant::now());
    theirs + at.saturating_duration_since(ours) - ours.saturating_duration_since(at)
}

/// Ends when this clock shows `deadline`, or a moment after a suspension over which that passed.
pub async fn sleep_until(deadline: Instant) {
    // Most timers are dropped before that, and need not be told of a suspension: all who are share one lock.
    match deadline.saturating_duration_since(now()) {
        Duration::ZERO => return,
        left => sleep(left.min(LOOK_EVERY)).await,
    }
    loop {
        // Before the clock is read: no suspension in between is missed.
        let resumed = RESUMED.notified();
        let left = deadline.saturating_duration_since(now());
        if left.is_zero() {
            return;
        }
        if left > LOOK_EVERY {
            watch();
        }
        tokio::select! {
            () = sleep(left) => {}
            () = resumed => {}
        }
    }
}

/// Has the clock read often enough. A thread of its own: one for any number of those who sleep, whatever runtimes they are in.
fn watch() {
    static WATCH: OnceLock<()> = OnceLock::new();
    WATCH.get_or_init(|| {
        let look = || {
            loop {
                std::thread::sleep(LOOK_EVERY);
                now();
            }
        };
        // Where the system has no thread left, the next reader of the clock notices a suspension.
        let _ = std::thread::Builder::new().name("redlock-clock".to_owned()).spawn(look);
    });
}

#[cfg(target_os = "linux")]
mod system {
    use std::time::Duration;

    use nix::time::{ClockId, clock_gettime};

    use super::{Clock, RESUMED, Slept};

    static SLEPT: Slept = Slept::new();

    fn read(clock: Clock) -> u64 {
        let id = match clock {
            Clock::Raw => ClockId::CLOCK_MONOTONIC_RAW,
            Clock::Bent => ClockId::CLOCK_MONOTONIC,
            Clock::Boot => ClockId::CLOCK_BOOTTIME,
            Clock::Tick => ClockId::CLOCK_REALTIME_COARSE,
        };
        // Every Linux has them: without them there is nothing to count a lease by.
        let time = clock_gettime(id).expect("the system has this clock");
        u64::try_from(Duration::from(time).as_nanos()).unwrap_or(u64::MAX)
    }

    pub fn now() -> Duration {
        let (now, resumed) = SLEPT.now(read);
        if resumed {
            RESUMED.notify_waiters();
        }
        Duration::from_nanos(now)
    }
}

/// It has one clock that neither bends nor stops.
#[cfg(target_vendor = "apple")]
mod system {
    use std::time::Duration;

    use nix::libc::CLOCK_MONOTONIC_RAW;
    use nix::time::{ClockId, clock_gettime};

    pub fn now() -> Duration {
        Duration::from(clock_gettime(ClockId::from_raw(CLOCK_MONOTONIC_RAW)).expect("the system has this clock"))
    }
}

/// What the standard library takes: on Windows it goes on in a suspension.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
mod system {
    use std::sync::LazyLock;
    use std::time::{Duration, Instant};

    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

    pub fn now() -> Duration {
        EPOCH.elapsed()
    }
}

/// The clocks of Linux. None is ours: the first two stand still in a suspension, the others are bent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clock {
    /// `CLOCK_MONOTONIC_RAW`.
    Raw,
    /// `CLOCK_MONOTONIC`.
    Bent,
    /// `CLOCK_BOOTTIME`: the same, but it goes on in a suspension.
    Boot,
    /// `CLOCK_REALTIME_COARSE`: quick to read, because it moves only every few milliseconds, and at the end of a suspension.
    Tick,
}

/// How long the machine has slept, in nanoseconds: `Boot` less `Bent`. As both can not be read at once, they are compared only when `Boot` has moved
/// against `Raw`.
struct Slept {
    total: AtomicU64,
    /// `Boot` less `Raw` when they were compared last.
    apart: AtomicU64,
    /// `Tick` before `Boot` was read last: as long as it shows the same, the machine has not slept.
    tick: AtomicU64,
}

impl Slept {
    /// No suspension is as short; a bent clock has moved so far after a few seconds.
    const MOVED: u64 = 1_000_000;
    /// Two readings of `Bent` with one of `Boot` in between: if more time passed, we were not running, which looks like a suspension.
    const AT_ONCE: u64 = 100_000;

    const fn new() -> Self {
        Self { total: AtomicU64::new(0), apart: AtomicU64::new(0), tick: AtomicU64::new(0) }
    }

    /// Our time, and whether the machine has slept since it was read last.
    fn now(&self, read: impl Fn(Clock) -> u64) -> (u64, bool) {
        let (raw, tick) = (read(Clock::Raw), read(Clock::Tick));
        if tick == self.tick.load(Ordering::Acquire) {
            return (raw + self.total.load(Ordering::Acquire), false);
        }
        let apart = read(Clock::Boot).wrapping_sub(raw);
        let moved = apart.wrapping_sub(self.apart.load(Ordering::Acquire)).cast_signed().unsigned_abs();
        let mut resumed = false;
        if moved > Self::MOVED {
            let (total, apart) = Self::compare(&read);
            resumed = self.total.fetch_max(total, Ordering::AcqRel) + Self::MOVED < total;
            self.apart.store(apart, Ordering::Release);
        }
        self.tick.store(tick, Ordering::Release);
        (raw + self.total.load(Ordering::Acquire), resumed)
    }

    /// For how long the machine has slept, never more than it did, and how far `Boot` is ahead of `Raw`.
    fn compare(read: impl Fn(Clock) -> u64) -> (u64, u64) {
        loop {
            let (before, raw, boot, after) = (read(Clock::Bent), read(Clock::Raw), read(Clock::Boot), read(Clock::Bent));
            if after - before <= Self::AT_ONCE {
                return (boot.saturating_sub(after), boot.wrapping_sub(raw));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use proptest::prelude::*;

    use super::*;

    const MS: u64 = 1_000_000;

    /// A machine whose time passes while its clocks are read.
    struct Machine {
        raw: u64,
        bent_ahead: u64,
        slept: u64,
        /// What happens before each of the next readings, the last one first: we do not run for so long, then the machine sleeps for so long.
        meanwhile: Vec<(u64, u64)>,
    }

    impl Machine {
        fn new() -> RefCell<Self> {
            RefCell::new(Self { raw: 1_000 * MS, bent_ahead: 0, slept: 7 * MS, meanwhile: Vec::new() })
        }

        fn time(&self) -> u64 {
            self.raw + self.slept
        }

        fn read(&mut self, clock: Clock) -> u64 {
            let (paused, slept) = self.meanwhile.pop().unwrap_or_default();
            (self.raw, self.slept) = (self.raw + 50 + paused, self.slept + slept);
            let bent = self.raw + self.bent_ahead;
            match clock {
                Clock::Raw => self.raw,
                Clock::Bent => bent,
                Clock::Boot => bent + self.slept,
                Clock::Tick => bent - bent % (4 * MS) + self.slept,
            }
        }
    }

    fn now(slept: &Slept, machine: &RefCell<Machine>) -> (u64, bool) {
        slept.now(|clock| machine.borrow_mut().read(clock))
    }

    #[test]
    fn a_suspension_counts_and_a_correction_does_not() {
        let (slept, machine) = (Slept::new(), Machine::new());
        let (began, _) = now(&slept, &machine);
        machine.borrow_mut().raw += 1_000 * MS;
        machine.borrow_mut().bent_ahead += 80 * MS;
        let (corrected, resumed) = now(&slept, &machine);
        assert!((corrected - began).abs_diff(1_000 * MS) < MS && !resumed, "{}", corrected - began);
        machine.borrow_mut().slept += 5_000 * MS;
        let (awake, resumed) = now(&slept, &machine);
        assert!((awake - corrected).abs_diff(5_000 * MS) < MS && resumed, "{}", awake - corrected);
        assert!(!now(&slept, &machine).1, "it is told once");
    }

    proptest! {
        /// Whatever happens between two readings: the time shown is one that was while the clock was read, and it never goes back.
        #[test]
        fn it_never_shows_a_time_that_was_not(
            steps in prop::collection::vec((0..5_000_u64, 0..9_u64, prop::collection::vec((0..3_u64, 0..40_u64, 0..40_u64), 0..12)), 1..30),
        ) {
            let (slept, machine) = (Slept::new(), Machine::new());
            let mut last = 0;
            for (runs_ms, bends_ms, meanwhile) in steps {
                {
                    let mut machine = machine.borrow_mut();
                    machine.raw += runs_ms * MS;
                    machine.bent_ahead += bends_ms * MS;
                    machine.meanwhile = meanwhile.into_iter().map(|(what, paused, slept)| match what {
                        0 => (0, 0),
                        1 => (paused * MS, 0),
                        _ => (0, slept * MS),
                    }).collect();
                }
                let began = machine.borrow().time();
                let (shown, _) = now(&slept, &machine);
                let ended = machine.borrow().time();
                // The time slept is known to a tenth of a millisecond, and below a whole one it is not looked for.
                prop_assert!(shown + Slept::MOVED + Slept::AT_ONCE >= began && shown <= ended, "{began} {shown} {ended}");
                prop_assert!(shown >= last, "{shown} after {last}");
                last = shown;
            }
        }
    }
}
