//! Records in which calendar periods a `run --once-per` command has succeeded.
//!
//! The command runs under the job's ordinary lock, so runs never overlap. A success is recorded by
//! keeping a second lock, `NAME@PERIOD`, unavailable until after the period ends. That lock is
//! called the *marker*. The marker is checked and stored only under the job's lock.
//!
//! Each period has its own marker, so the next run does not depend on when a marker expires. A
//! machine uses its clock only to compute the marker's name. The marker outlasts its period by a
//! margin for clock differences.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use redlock_client::{AcquireError, Client, Lease, LockRequest};
use redlock_types::text;

use super::calendar::{CalendarUnit, Period, local_time_zone, parse_time_zone};
use super::nested_invocation::{MAX_ENCLOSING_LOCKS, enclosing_lock_ids};
use super::{RunArgs, failure, internal_error};
use crate::format::holder::{end_time, owner_label};
use crate::{CliError, ExitCode, hold_lookup, output, wall_clock};

/// The maximum length of a lock name in bytes.
const MAX_NAME_LENGTH: usize = 512;

/// How long the record of a successful run is kept after its period ends.
///
/// A machine whose clock is behind by less than this does not run the job again. The record is a
/// lock, called the marker.
const CLOCK_MARGIN: Duration = Duration::from_secs(3_600);

/// How long `--once-per minute` keeps the record of a successful run after the minute ends.
///
/// This is shorter than [`CLOCK_MARGIN`], so that the record's TTL stays within the default
/// `limits.max_ttl`.
const MINUTE_CLOCK_MARGIN: Duration = Duration::from_secs(180);

/// How long to retry recording a successful run, for example during a failover.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of `redlockd run` that select calendar periods.
#[derive(Args, Debug)]
pub(super) struct OncePerArgs {
    /// Skip the command if it has already succeeded in this calendar period, on any machine. A
    /// failed command runs again at the next attempt. Implies --try unless --wait is given
    #[arg(long, value_enum, group = "period", conflicts_with_all = ["subtree", "shared", "slots"], value_name = "PERIOD")]
    pub(super) once_per: Option<CalendarUnit>,
    /// Time zone of the --once-per calendar, such as Europe/Berlin or UTC [default: this machine's]
    #[arg(long, value_parser = parse_time_zone, requires = "once_per", conflicts_with = "at_most_every", value_name = "ZONE")]
    time_zone: Option<TimeZone>,
}

/// A job that runs once per calendar period.
pub(super) struct PeriodicJob<'a> {
    args: &'a RunArgs,
    unit: CalendarUnit,
    zone: TimeZone,
}

impl<'a> PeriodicJob<'a> {
    /// Returns the job that `args` describe, or `None` without `--once-per`.
    pub(super) fn from_args(args: &'a RunArgs) -> Result<Option<Self>, CliError> {
        let Some(unit) = args.calendar.once_per else { return Ok(None) };
        let zone = args
            .calendar
            .time_zone
            .clone()
            .map_or_else(local_time_zone, Ok)
            .map_err(CliError::usage)?;
        let job = Self { args, unit, zone };
        let (length, marker) = (args.name.len(), job.marker(&job.current_period()?));
        if marker.len() > MAX_NAME_LENGTH {
            let most = MAX_NAME_LENGTH - (marker.len() - length);
            return Err(CliError::usage(format!(
                "the lock name has {length} bytes; use at most {most}, because --once-per appends \
                 the period to it"
            )));
        }
        Ok(Some(job))
    }

    /// Returns whether the job is known to have succeeded in the current period, and prints a
    /// message if so.
    ///
    /// This check takes no lock, so it never waits for or delays another run of the job. A result
    /// of `false` must be confirmed under the lock with [`Self::due_period`].
    pub(super) async fn is_done(&self) -> bool {
        let Ok(period) = self.current_period() else { return false };
        self.report_if_done(&period).await
    }

    /// Returns the current calendar period if the job still has to run in it.
    ///
    /// If the job has already succeeded in it, prints why the job is skipped and returns `None`.
    /// `lease` is the job's lock.
    pub(super) async fn due_period(
        &self,
        client: &Client,
        lease: &Lease,
    ) -> Result<Option<Period>, CliError> {
        loop {
            let period = self.current_period()?;
            let is_due = self
                .is_due(client, lease, &period)
                .await
                .map_err(|error| self.check_error(&period, &error))?;
            // If the check took long, the marker may have expired because its period is over.
            if !is_due || self.current_period()? == period {
                return Ok(is_due.then_some(period));
            }
        }
    }

    /// Returns `true` if no successful run of the job is recorded for `period`. Fails if the proxy
    /// would not allow this client to record one.
    async fn is_due(
        &self,
        client: &Client,
        lease: &Lease,
        period: &Period,
    ) -> Result<bool, AcquireError> {
        // Only a grant proves that no quorum stores the marker.
        let probe = match self.request(client, lease, period).try_acquire().await? {
            Some(probe) => probe,
            None if self.report_if_done(period).await => return Ok(false),
            // This may be the probe of a run that has crashed, which expires within one TTL.
            None => match self.request(client, lease, period).wait(self.args.ttl).acquire().await {
                Err(AcquireError::Contended(by)) => {
                    self.report_done(period, by.owner.as_deref().unwrap_or_default(), "");
                    return Ok(false);
                }
                outcome => outcome?,
            },
        };
        // A job whose marker is too long for the proxy's limits would run at every attempt. The
        // probe blocks this request, so the proxy validates it and stores nothing.
        let trial = self
            .request(client, lease, period)
            .at_most_every(self.marker_length(period))
            .try_acquire()
            .await;
        // If this fails, the probe expires within one TTL.
        let _ = probe.release().await;
        if let Some(granted) = trial? {
            // The probe was lost.
            let _ = granted.release_at_once().await;
        }
        Ok(true)
    }

    /// Records that the job has run in `period`, so that it is not run again. `code` is the
    /// command's exit code. Prints a message if the record cannot be stored.
    pub(super) async fn mark_done(
        &self,
        client: &Client,
        lease: &Lease,
        period: &Period,
        code: ExitCode,
    ) {
        let result = if code == ExitCode::DONE {
            "succeeded".to_owned()
        } else {
            format!("failed with exit code {}", code.0)
        };
        let (reason, length) =
            (format!("{result} at {}", end_time(Duration::ZERO)), self.marker_length(period));
        let request = self
            .request(client, lease, period)
            .reason(reason)
            .at_most_every(length)
            .wait(STORE_TIMEOUT);
        let stored = match request.acquire().await {
            Ok(marker) => marker.release().await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let marker = self.marker(period);
        if let Err(why) = stored
            && hold_lookup::find(&self.args.server, &marker).await.is_none()
        {
            output::note(format_args!(
                "{}: the command {result}, but it may run again because {} could not be marked as \
                 done ({why}); to prevent that, run `redlockd hold {} --for {}m`",
                text::name(&self.args.name),
                period.label,
                text::name(&marker),
                length.as_secs().div_ceil(60)
            ));
        }
    }

    /// Builds the acquire request for the lock that marks `period` as done.
    fn request(&self, client: &Client, lease: &Lease, period: &Period) -> LockRequest {
        // Nothing is written under a marker, so it needs no fencing token.
        let request = client
            .lock(self.marker(period))
            .ttl(self.args.ttl)
            .owner(self.args.lock.owner())
            .best_effort_token();
        // Without these, a waiting subtree request would block the marker while it waits for the
        // job.
        let held = std::iter::once(lease.lock_id().as_str().to_owned())
            .chain(enclosing_lock_ids().into_iter().rev());
        held.take(MAX_ENCLOSING_LOCKS).fold(request, LockRequest::while_holding)
    }

    /// Returns the name of the lock that marks `period` as done.
    ///
    /// The name starts with the job's lock name, so both locks are stored on the same Redis nodes
    /// and belong to the same subtree.
    fn marker(&self, period: &Period) -> String {
        format!("{}@{}", self.args.name, period.label)
    }

    /// Returns how long to keep the record of a successful run, counted from now.
    ///
    /// This is the rest of `period` in whole seconds, plus a margin for clock differences.
    fn marker_length(&self, period: &Period) -> Duration {
        let margin =
            if self.unit == CalendarUnit::Minute { MINUTE_CLOCK_MARGIN } else { CLOCK_MARGIN };
        Duration::from_secs(now().map(|now| period.time_left(now).as_secs()).unwrap_or_default())
            + margin
    }

    fn current_period(&self) -> Result<Period, CliError> {
        let period = now().and_then(|now| Period::containing(now, self.unit, &self.zone));
        period.map_err(|error| internal_error("the system clock's date is out of range", &error))
    }

    /// Returns whether a successful run is recorded for `period`, and prints a message if so.
    async fn report_if_done(&self, period: &Period) -> bool {
        let marker = hold_lookup::find(&self.args.server, &self.marker(period)).await;
        marker.inspect(|marker| self.report_done(period, &marker.owner, &marker.reason)).is_some()
    }

    fn report_done(&self, period: &Period, owner: &str, reason: &str) {
        if !self.args.quiet {
            let (name, separator) =
                (text::name(&self.args.name), if reason.is_empty() { "" } else { ": " });
            output::note(format_args!(
                "{name} is done for {}, by {}{separator}{reason}",
                period.label,
                owner_label(owner)
            ));
        }
    }

    fn check_error(&self, period: &Period, error: &AcquireError) -> CliError {
        let CliError { text, code } = failure(error);
        let text = text.replace("--at-most-every: ", "");
        let remedy = match code {
            ExitCode::NOT_ALLOWED => {
                format!(" (the `lock` permission on \"{}@*\" covers every period)", self.args.name)
            }
            _ => String::new(),
        };
        let marker = self.marker(period);
        CliError {
            text: format!(
                "--once-per cannot record runs in its marker lock {}: {text}{remedy}",
                text::name(&marker)
            ),
            code,
        }
    }
}

fn now() -> Result<Timestamp, jiff::Error> {
    wall_clock().try_into()
}
