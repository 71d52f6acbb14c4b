//! The clock used to measure leases (`docs/design/protocol/leases.md`, "Clock source"). It is not
//! slewed by NTP and keeps running while the host is suspended.
//!
//! The clock behind [`Instant::now`] can be slewed by up to 8% and stops during a suspend, which
//! would make a lease appear to last longer than it does.
//!
//! This module returns Tokio `Instant`s so that the usual arithmetic works, but they are only
//! meaningful on this clock. Pass them to [`sleep_until`], never to Tokio's timers.
#![allow(
    clippy::disallowed_methods,
    reason = "this module implements the clock on top of Tokio instants"
)]

use std::sync::OnceLock;
#[cfg(any(target_os = "linux", test))]
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Interval between checks for whether the host was suspended.
///
/// Polling is needed because Tokio's timers stop during a suspend.
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Notification that wakes all [`sleep_until`] calls after the host resumes from a suspend.
static RESUMED: Notify = Notify::const_new();

/// Returns the current time on the clock that measures leases, which ignores NTP slewing and
/// includes host suspends.
pub fn now() -> Instant {
    static EPOCH: OnceLock<(Instant, Duration)> = OnceLock::new();
    if cfg!(test) {
        // Unit tests use Tokio's clock, which they can pause.
        return Instant::now();
    }
    let (epoch, began) = EPOCH.get_or_init(|| (Instant::now(), system::now()));
    *epoch + system::now().saturating_sub(*began)
}

/// Converts an instant from this module's suspend-aware clock to one that is comparable to
/// [`Instant::now`].
///
/// The result is only accurate until the host is next suspended.
pub fn for_others(at: Instant) -> Instant {
    if cfg!(test) {
        return at;
    }

    let ours = now();
    let theirs = Instant::now();
    theirs + at.saturating_duration_since(ours) - ours.saturating_duration_since(at)
}

/// Sleeps until this module's suspend-aware clock reaches `deadline`. If the deadline passes while
/// the host is suspended, returns shortly after it resumes.
pub async fn sleep_until(deadline: Instant) {
    // Start with a plain sleep. Most timers are dropped during it, and so never contend for the
    // mutex inside `RESUMED`.
    match deadline.saturating_duration_since(now()) {
        Duration::ZERO => return,
        left => sleep(left.min(SUSPEND_POLL_INTERVAL)).await,
    }

    loop {
        // Subscribe before reading the clock, so that a suspend in between is not missed.
        let resumed = RESUMED.notified();
        let left = deadline.saturating_duration_since(now());
        if left.is_zero() {
            return;
        }

        if left > SUSPEND_POLL_INTERVAL {
            start_suspend_monitor();
        }
        tokio::select! {
            () = sleep(left) => {}
            () = resumed => {}
        }
    }
}

/// Starts a background thread that polls the clock to detect host suspends.
///
/// The thread is started once per process and serves all sleepers on all runtimes.
fn start_suspend_monitor() {
    static MONITOR: OnceLock<()> = OnceLock::new();
    MONITOR.get_or_init(|| {
        // If the thread cannot be spawned, the next caller of `now` detects the suspend.
        let _ = std::thread::Builder::new().name("redlock-clock".to_owned()).spawn(poll_clock);
    });
}

fn poll_clock() {
    let mut previous = now();
    loop {
        std::thread::sleep(SUSPEND_POLL_INTERVAL);

        // On Linux, reading the clock already detects a suspend.
        let current = now();
        if !cfg!(target_os = "linux") {
            wake_after_gap(current - previous, &RESUMED);
        }
        previous = current;
    }
}

/// Wakes the `sleepers` if the time between two polls suggests that the host was suspended.
///
/// A busy host causes such a gap too. The sleepers then only restart their timers.
fn wake_after_gap(gap: Duration, sleepers: &Notify) {
    if gap > 2 * SUSPEND_POLL_INTERVAL {
        sleepers.notify_waiters();
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::time::Duration;

    use nix::time::{ClockId, clock_gettime};

    use super::{LinuxClock, RESUMED, SuspendTracker};

    static SUSPEND_TRACKER: SuspendTracker = SuspendTracker::new();

    fn read(clock: LinuxClock) -> u64 {
        let id = match clock {
            LinuxClock::Raw => ClockId::CLOCK_MONOTONIC_RAW,
            LinuxClock::Monotonic => ClockId::CLOCK_MONOTONIC,
            LinuxClock::Boot => ClockId::CLOCK_BOOTTIME,
            LinuxClock::Coarse => ClockId::CLOCK_REALTIME_COARSE,
        };
        // Every Linux kernel has these clocks, and leases cannot be measured without them.
        let time = clock_gettime(id).expect("clock_gettime must support the standard Linux clocks");
        u64::try_from(Duration::from(time).as_nanos()).unwrap_or(u64::MAX)
    }

    pub(super) fn now() -> Duration {
        let (now, resumed) = SUSPEND_TRACKER.now(read);
        if resumed {
            RESUMED.notify_waiters();
        }
        Duration::from_nanos(now)
    }
}

/// Apple implementation, where `CLOCK_MONOTONIC_RAW` is not slewed and includes suspended time.
#[cfg(target_vendor = "apple")]
mod system {
    use std::time::Duration;

    use nix::libc::CLOCK_MONOTONIC_RAW;
    use nix::time::{ClockId, clock_gettime};

    pub(super) fn now() -> Duration {
        Duration::from(
            clock_gettime(ClockId::from_raw(CLOCK_MONOTONIC_RAW))
                .expect("clock_gettime must support CLOCK_MONOTONIC_RAW"),
        )
    }
}

/// Fallback that uses the standard library's clock, which includes suspended time on Windows.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
mod system {
    use std::sync::LazyLock;
    use std::time::{Duration, Instant};

    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

    pub(super) fn now() -> Duration {
        EPOCH.elapsed()
    }
}

/// The Linux clocks that are combined to measure lease time.
///
/// No single one is sufficient, because each either stops during a suspend or is slewed by NTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg(any(target_os = "linux", test))]
enum LinuxClock {
    /// `CLOCK_MONOTONIC_RAW`: not slewed, but stops during a suspend.
    Raw,
    /// `CLOCK_MONOTONIC`: slewed, and stops during a suspend.
    Monotonic,
    /// `CLOCK_BOOTTIME`: `CLOCK_MONOTONIC` plus the time spent suspended.
    Boot,
    /// `CLOCK_REALTIME_COARSE`: cheap to read. It changes only every few milliseconds and on
    /// resume.
    Coarse,
}

/// Tracker for the total time that the host has spent suspended.
///
/// The total is `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC`, in nanoseconds.
///
/// The two clocks cannot be read atomically, so they are compared only when `CLOCK_BOOTTIME` has
/// shifted relative to `CLOCK_MONOTONIC_RAW`.
#[cfg(any(target_os = "linux", test))]
struct SuspendTracker {
    total: AtomicU64,
    /// `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC_RAW` at the last measurement, in nanoseconds.
    boot_offset: AtomicU64,
    /// The `CLOCK_REALTIME_COARSE` reading from the last suspend check.
    ///
    /// While that clock still has this value, no suspend has occurred.
    last_coarse: AtomicU64,
}

#[cfg(any(target_os = "linux", test))]
impl SuspendTracker {
    /// Smallest clock jump that is treated as a possible host suspend, in nanoseconds.
    ///
    /// If the offset between `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC_RAW` changes by more than this,
    /// the suspended time is measured again. Every suspend is longer than this, and slewing can
    /// reach it within seconds.
    const MIN_SHIFT_NANOS: u64 = 1_000_000;
    /// Maximum time that reading the system clocks may take. A slower measurement is repeated.
    ///
    /// The time is measured with `CLOCK_MONOTONIC`, before and after reading `CLOCK_BOOTTIME`.
    ///
    /// A longer gap means that the thread was preempted, which would distort the measurement.
    const MAX_READ_GAP_NANOS: u64 = 100_000;

    const fn new() -> Self {
        Self {
            total: AtomicU64::new(0),
            boot_offset: AtomicU64::new(0),
            last_coarse: AtomicU64::new(0),
        }
    }

    /// Returns the current time in nanoseconds, and whether the host has just resumed.
    ///
    /// The time includes suspends. The flag is `true` if the host was suspended since the previous
    /// call.
    fn now(&self, read: impl Fn(LinuxClock) -> u64) -> (u64, bool) {
        let raw = read(LinuxClock::Raw);
        let tick = read(LinuxClock::Coarse);
        if tick == self.last_coarse.load(Ordering::Acquire) {
            return (raw + self.total.load(Ordering::Acquire), false);
        }

        let offset = read(LinuxClock::Boot).wrapping_sub(raw);
        let previous_offset = self.boot_offset.load(Ordering::Acquire);
        let shift = offset.wrapping_sub(previous_offset).cast_signed().unsigned_abs();

        let mut resumed = false;
        if shift > Self::MIN_SHIFT_NANOS {
            let (total, offset) = Self::measure(&read);
            let previous_total = self.total.fetch_max(total, Ordering::AcqRel);
            resumed = previous_total + Self::MIN_SHIFT_NANOS < total;
            self.boot_offset.store(offset, Ordering::Release);
        }

        self.last_coarse.store(tick, Ordering::Release);
        (raw + self.total.load(Ordering::Acquire), resumed)
    }

    /// Measures how long the host has been suspended in total.
    ///
    /// Returns a lower bound of that time, and the offset of `CLOCK_BOOTTIME` from
    /// `CLOCK_MONOTONIC_RAW`, both in nanoseconds.
    fn measure(read: impl Fn(LinuxClock) -> u64) -> (u64, u64) {
        loop {
            let before = read(LinuxClock::Monotonic);
            let raw = read(LinuxClock::Raw);
            let boot = read(LinuxClock::Boot);
            let after = read(LinuxClock::Monotonic);

            if after - before <= Self::MAX_READ_GAP_NANOS {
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

    #[tokio::test(start_paused = true)]
    async fn only_a_gap_between_polls_wakes_the_sleepers() {
        for (gap, is_suspend) in [(SUSPEND_POLL_INTERVAL, false), (Duration::from_secs(1), true)] {
            let sleepers = Notify::new();
            let woken = sleepers.notified();

            wake_after_gap(gap, &sleepers);

            assert_eq!(tokio::time::timeout(gap, woken).await.is_ok(), is_suspend);
        }
    }

    /// Simulated host on which time advances during each clock read.
    struct FakeHost {
        raw: u64,
        slew: u64,
        slept: u64,
        /// Nanoseconds of preemption and of suspend before each upcoming read, in reverse order.
        interruptions: Vec<(u64, u64)>,
    }

    impl FakeHost {
        fn new() -> RefCell<Self> {
            RefCell::new(Self {
                raw: 1_000 * MS,
                slew: 0,
                slept: 7 * MS,
                interruptions: Vec::new(),
            })
        }

        fn time(&self) -> u64 {
            self.raw + self.slept
        }

        fn read(&mut self, clock: LinuxClock) -> u64 {
            let (paused, slept) = self.interruptions.pop().unwrap_or_default();
            (self.raw, self.slept) = (self.raw + 50 + paused, self.slept + slept);
            let bent = self.raw + self.slew;
            match clock {
                LinuxClock::Raw => self.raw,
                LinuxClock::Monotonic => bent,
                LinuxClock::Boot => bent + self.slept,
                LinuxClock::Coarse => bent - bent % (4 * MS) + self.slept,
            }
        }
    }

    fn now(slept: &SuspendTracker, machine: &RefCell<FakeHost>) -> (u64, bool) {
        slept.now(|clock| machine.borrow_mut().read(clock))
    }

    #[test]
    fn counts_suspended_time_and_ignores_slew() {
        let (slept, machine) = (SuspendTracker::new(), FakeHost::new());
        let (began, _) = now(&slept, &machine);
        machine.borrow_mut().raw += 1_000 * MS;
        machine.borrow_mut().slew += 80 * MS;
        let (corrected, resumed) = now(&slept, &machine);
        assert!((corrected - began).abs_diff(1_000 * MS) < MS && !resumed, "{}", corrected - began);
        machine.borrow_mut().slept += 5_000 * MS;
        let (awake, resumed) = now(&slept, &machine);
        assert!((awake - corrected).abs_diff(5_000 * MS) < MS && resumed, "{}", awake - corrected);
        assert!(!now(&slept, &machine).1, "a suspend is reported only once");
    }

    proptest! {
        /// The clock never goes backwards, and always returns a time that occurred during the call,
        /// despite preemption and suspends.
        #[test]
        fn is_monotonic_and_accurate_under_interruptions(
            steps in prop::collection::vec((0..5_000_u64, 0..9_u64, prop::collection::vec((0..3_u64, 0..40_u64, 0..40_u64), 0..12)), 1..30),
        ) {
            let (slept, machine) = (SuspendTracker::new(), FakeHost::new());
            let mut last = 0;
            for (runs_ms, slew_ms, meanwhile) in steps {
                {
                    let mut machine = machine.borrow_mut();
                    machine.raw += runs_ms * MS;
                    machine.slew += slew_ms * MS;
                    machine.interruptions = meanwhile.into_iter().map(|(what, paused, slept)| match what {
                        0 => (0, 0),
                        1 => (paused * MS, 0),
                        _ => (0, slept * MS),
                    }).collect();
                }
                let began = machine.borrow().time();
                let (shown, _) = now(&slept, &machine);
                let ended = machine.borrow().time();
                // Suspended time is measured to within 0.1 ms, and shifts below 1 ms are ignored.
                prop_assert!(shown + SuspendTracker::MIN_SHIFT_NANOS + SuspendTracker::MAX_READ_GAP_NANOS >= began && shown <= ended, "{began} {shown} {ended}");
                prop_assert!(shown >= last, "{shown} after {last}");
                last = shown;
            }
        }
    }
}
