//! Runs one case, and compares what happens with its expected result.

use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use redlockd::proto::acquire_response::Outcome;
use serde_json::json;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, sleep_until};

use super::case::{Case, Fault, Step, Work};
use super::expected::{Expected, Freed, expected};
use super::job::{Job, NOTICE};
use super::network::{Network, OUTAGE, SETTLE_TIME};
use super::relay::NAME_PREFIX;
use super::servers::SharedServers;
use super::{Checked, ensure};
use crate::driver::ConformanceDriver;
use crate::support::std_duration;

/// The longest time for one step. A waiter may stay at a faulty proxy for 10 s.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The time in which a client's background requests, right or wrong, reach a working proxy.
const CLEANUP_TIME: Duration = Duration::from_secs(2);

struct Scenario<'a> {
    case: Case,
    expected: Expected,
    name: String,
    servers: &'a SharedServers,
    network: Network,
    job: Job<'a>,
    started: Instant,
}

/// Runs a case on the lock with the unused number `id`. Without a `driver`, tests `redlockd run`.
///
/// Holds `turn` while it creates the client, which takes most of the case's processor time.
pub async fn run(
    case: Case,
    id: u64,
    servers: &SharedServers,
    driver: Option<&ConformanceDriver>,
    turn: MutexGuard<'_, ()>,
) -> Checked {
    let name = format!("{NAME_PREFIX}{id}");
    let started = Instant::now();
    let mut network = Network::start(case, servers).await;
    let urls = network.urls();
    let opened =
        OptionFuture::from(driver.map(|driver| Job::open(driver, id, case, &name, &urls))).await;
    drop(turn);

    let mut blocker = None;
    match case.step {
        Step::Acquire => {
            network.start_fault().await;
            sleep(SETTLE_TIME).await;
        }
        Step::Wait => blocker = Some(servers.take(&name, STEP_TIMEOUT).await?),
        _ => {}
    }

    let job = opened.inspect(Job::start).unwrap_or_else(|| Job::spawn(case, &name, &urls));
    let expected = expected(case, driver.is_none());
    let mut scenario = Scenario { case, expected, name, servers, network, job, started };

    let result = scenario.run(blocker).await;
    result.map_err(|error| format!("{error}; events: {:?}", scenario.job.events()).into())
}

impl Scenario<'_> {
    async fn run(&mut self, blocker: Option<String>) -> Checked {
        if let Some(lock_id) = blocker {
            self.disturb_wait(lock_id).await?;
        }
        if matches!(self.case.step, Step::Acquire | Step::Wait) {
            self.disturb_acquire().await?;
        }

        if !self.case.cancels_acquire() {
            self.wait_for("the work", async |it| !it.job.events().is_empty()).await?;
            if self.case.step == Step::Work {
                self.disturb_work().await?;
            }
            self.check_lease().await?;
            match self.case.step {
                Step::Release | Step::StaleRelease => self.disturb_release().await?,
                _ => self.end_work().await?,
            }
        }

        self.check_history().await?;
        self.check_rival().await
    }

    /// Starts the fault when the job is in the wait queue, and then frees the lock.
    async fn disturb_wait(&mut self, blocker: String) -> Checked {
        self.wait_for("the wait", async |it| it.servers.has_waiter(&it.name).await).await?;
        self.network.start_fault().await;
        sleep(SETTLE_TIME).await;
        match self.case.fault {
            Fault::Revocation => self.servers.revoke(&self.name, true).await,
            _ => self.servers.release(blocker).await,
        }
    }

    async fn disturb_acquire(&mut self) -> Checked {
        let outage_end = Instant::now() + OUTAGE;
        self.wait_for("the fault", async |it| it.network.is_hit()).await?;
        match (self.case.step, self.case.fault) {
            (Step::Acquire, Fault::Revocation) => self.servers.revoke(&self.name, true).await?,
            // A relay cannot detect an attempt at a closed port.
            (Step::Acquire, Fault::Refused | Fault::Outage) => sleep(2 * SETTLE_TIME).await,
            _ => {}
        }

        if self.case.cancels_acquire() {
            self.job.cancel();
            match self.job {
                Job::Library { .. } => self.wait_for_result().await?,
                // The command exits only after its cleanup, which needs a proxy.
                Job::Command(_) => sleep(SETTLE_TIME).await,
            }
        }

        if self.case.fault == Fault::Outage {
            sleep_until(outage_end.into()).await;
        }
        self.network.recover().await;
        Ok(())
    }

    async fn disturb_work(&mut self) -> Checked {
        if self.case.fault == Fault::Revocation {
            return self.servers.revoke(&self.name, false).await;
        }

        self.network.start_fault().await;
        // A lease without a further renewal has expired by this time.
        let end = Instant::now() + OUTAGE;
        self.wait_for("the fault", async |it| it.network.is_hit()).await?;

        if self.case.fault == Fault::Outage {
            if self.case.period().is_none() {
                let lock_id = self.servers.take(&self.name, STEP_TIMEOUT).await?;
                ensure(self.job.has_event("lost"), "a rival has the lock before the loss signal")?;
                self.servers.release(lock_id).await?;
            }
            sleep_until(end.into()).await;
        }

        self.network.recover().await;
        sleep_until(end.into()).await;
        Ok(())
    }

    async fn disturb_release(&mut self) -> Checked {
        // Let the messages that follow a grant pass, so that the fault hits the release.
        sleep(SETTLE_TIME).await;
        self.network.start_fault().await;
        let outage_end = Instant::now() + OUTAGE;
        sleep(SETTLE_TIME).await;

        let is_stale = self.case.step == Step::StaleRelease;
        if is_stale || self.case.fault == Fault::Revocation {
            self.servers.revoke(&self.name, is_stale).await?;
        }

        self.end_work().await?;
        if self.case.work == Work::Interrupted {
            // A closed client may send no release, and need not retry one for longer than 10 s.
            sleep(SETTLE_TIME).await;
        } else {
            self.wait_for("the fault", async |it| it.network.is_hit()).await?;
            if self.case.fault == Fault::Outage {
                // The caller must not wait for the end of the outage.
                self.wait_for_result().await?;
            }
        }

        if self.case.fault == Fault::Outage {
            sleep_until(outage_end.into()).await;
        }
        self.network.recover().await;
        Ok(())
    }

    async fn end_work(&mut self) -> Checked {
        match self.case.work {
            Work::Succeeds | Work::Fails => self.job.finish(),
            Work::Cancelled if self.expected.is_signalled => {}
            Work::Cancelled => self.job.cancel(),
            Work::Interrupted => self.interrupt_work().await?,
        }
        Ok(())
    }

    /// Shuts the job down, and checks that its period stays for as long as its work runs.
    async fn interrupt_work(&mut self) -> Checked {
        let Job::Library { driver, id } = self.job else {
            if !self.expected.is_signalled {
                self.job.cancel();
            }
            return Ok(());
        };

        driver.send(&json!({"do": "shutdown", "id": id}));
        self.wait_for("the loss signal", async |it| it.job.has_event("lost")).await?;
        sleep(NOTICE + SETTLE_TIME).await;

        if self.expected.has_period {
            let rival = self.servers.acquire(&self.name, Duration::ZERO).await?;
            ensure(matches!(rival, Outcome::Contended(_)), "the period ended before the work")?;
        }
        self.job.finish();
        Ok(())
    }

    /// Checks that the work has either its lock or its loss signal, whichever is expected.
    async fn check_lease(&mut self) -> Checked {
        if self.expected.is_signalled {
            return self.wait_for("the loss signal", async |it| it.job.has_event("lost")).await;
        }

        let rival = self.servers.acquire(&self.name, Duration::ZERO).await?;
        ensure(!self.job.has_event("lost"), "the lease was lost")?;
        ensure(matches!(rival, Outcome::Contended(_)), "a rival has the lock during the work")
    }

    async fn check_history(&mut self) -> Checked {
        self.wait_for_result().await?;
        let mut events = self.job.events();
        let correct = &self.expected.histories;
        events.retain(|event| event != "lost");
        ensure(correct.contains(&&*events.join(" ")), &format!("expected {correct:?}"))
    }

    async fn check_rival(&self) -> Checked {
        let wait = match self.expected.freed {
            Freed::AfterThePeriod => return self.check_period().await,
            Freed::AtOnce => SETTLE_TIME,
            Freed::Soon => STEP_TIMEOUT,
        };

        if self.case.cancels_acquire() {
            // A request that is still on its way must find the lock free.
            sleep(CLEANUP_TIME).await;
        }
        self.servers.release(self.servers.take(&self.name, wait).await?).await
    }

    /// Checks that the lock is blocked for one period since the grant, plus the margin for drift.
    async fn check_period(&self) -> Checked {
        sleep(CLEANUP_TIME).await;
        let Outcome::Contended(by) = self.servers.acquire(&self.name, Duration::ZERO).await? else {
            return Err("a rival has the lock within the period".into());
        };

        let left = std_duration(by.hold_left.or(by.retry_after));
        let period = self.case.period().unwrap();
        // The proxy reports a lower bound, which is up to a second short for a long hold.
        let elapsed = self.started.elapsed() + Duration::from_secs(1);
        let correct = period.saturating_sub(elapsed)..period + period / 50;
        ensure(correct.contains(&left), &format!("a rival is blocked for {left:.0?} of {period:?}"))
    }

    async fn wait_for_result(&mut self) -> Checked {
        self.wait_for("the result", async |it| it.job.has_ended()).await
    }

    async fn wait_for(&mut self, what: &str, is_met: impl AsyncFn(&mut Self) -> bool) -> Checked {
        let mut deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let has_ended = self.job.has_ended();
            if is_met(self).await {
                return Ok(());
            }

            if has_ended {
                deadline = deadline.min(Instant::now() + CLEANUP_TIME);
            }
            ensure(Instant::now() < deadline, &format!("timed out waiting for {what}"))?;
            sleep(Duration::from_millis(100)).await;
        }
    }
}
