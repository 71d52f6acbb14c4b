//! Divides time into the calendar periods of `run --once-per`.

use std::time::Duration;

use clap::ValueEnum;
use jiff::civil::{Date, Weekday};
use jiff::tz::TimeZone;
use jiff::{Error, Timestamp};

/// The length of a calendar period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum CalendarUnit {
    Minute,
    Hour,
    Day,
    Week,
    Month,
}

/// One minute, hour, day, week or month.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Period {
    /// The name of the period, such as `2026-12-27`.
    ///
    /// The format must not change, because the label is part of a lock name. Two redlockd versions
    /// with different formats would each run the job in the same period.
    pub(super) label: String,
    /// The start of the next period.
    end: Timestamp,
}

impl Period {
    /// Returns the period that contains `now`. Fails only if that period extends beyond the
    /// supported years, -9999 to 9999.
    pub(super) fn containing(
        now: Timestamp,
        unit: CalendarUnit,
        zone: &TimeZone,
    ) -> Result<Self, Error> {
        let today = zone.to_datetime(now).date();
        // If a clock change skips or repeats midnight, this is still the first instant of the day.
        let until = |next: Date, label| Ok(Self { label, end: zone.to_timestamp(next.into())? });
        match unit {
            CalendarUnit::Minute => Self::of_seconds(60, now, zone),
            CalendarUnit::Hour => Self::of_seconds(3_600, now, zone),
            CalendarUnit::Day => until(today.tomorrow()?, today.to_string()),
            CalendarUnit::Week => {
                let week = today.iso_week_date();
                until(
                    today.nth_weekday(1, Weekday::Monday)?,
                    format!("{}-W{:02}", week.year(), week.week()),
                )
            }
            CalendarUnit::Month => until(
                today.last_of_month().tomorrow()?,
                format!("{}-{:02}", today.year(), today.month()),
            ),
        }
    }

    /// Returns the minute or hour of local time that contains `now`. `length` is in seconds.
    ///
    /// The period is named after its start time in UTC, because local times repeat when daylight
    /// saving time ends.
    fn of_seconds(length: i64, now: Timestamp, zone: &TimeZone) -> Result<Self, Error> {
        let elapsed =
            (now.as_second() + i64::from(zone.to_offset(now).seconds())).rem_euclid(length);
        let start = now.as_second() - elapsed;
        let label = Timestamp::from_second(start)?.strftime("%Y-%m-%dT%H:%MZ").to_string();
        Ok(Self { label, end: Timestamp::from_second(start + length)? })
    }

    /// Returns the time from `now` to the end of the period, or zero if it has ended.
    pub(super) fn time_left(&self, now: Timestamp) -> Duration {
        now.duration_until(self.end).try_into().unwrap_or_default()
    }
}

/// Parses the value of `--time-zone`.
pub(super) fn parse_time_zone(name: &str) -> Result<TimeZone, String> {
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or_else(|| {
        "unknown time zone; expected an IANA name such as Europe/Berlin or UTC".to_owned()
    })
}

/// Returns this machine's time zone. Fails if a time zone is configured but invalid.
pub(super) fn local_time_zone() -> Result<TimeZone, String> {
    match TimeZone::try_system() {
        Ok(zone) => Ok(zone),
        // Many containers have no time zone. The C library then uses UTC too.
        Err(_)
            if std::env::var_os("TZ").is_none()
                && !std::path::Path::new("/etc/localtime").exists() =>
        {
            Ok(TimeZone::UTC)
        }
        Err(error) => Err(format!(
            "cannot determine the local time zone ({error}); correct TZ, or pass --time-zone"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use jiff::SignedDuration;

    use super::CalendarUnit::{Day, Hour, Minute, Month, Week};
    use super::*;

    fn period(zone: &str, unit: CalendarUnit, now: Timestamp) -> Period {
        Period::containing(now, unit, &parse_time_zone(zone).unwrap()).unwrap()
    }

    #[test]
    fn periods_follow_the_local_calendar() {
        for (zone, unit, now, label, minutes_left) in [
            // Daylight saving time begins, and ends.
            ("Europe/Berlin", Day, "2026-03-29T00:00+01", "2026-03-29", 23 * 60),
            ("Europe/Berlin", Day, "2026-10-25T00:00+02", "2026-10-25", 25 * 60),
            ("Europe/Berlin", Hour, "2026-10-25T02:30+02", "2026-10-25T00:00Z", 30),
            ("Europe/Berlin", Hour, "2026-10-25T02:30+01", "2026-10-25T01:00Z", 30),
            ("Europe/Berlin", Minute, "2026-10-25T02:30+01", "2026-10-25T01:30Z", 1),
            ("Europe/Berlin", Week, "2026-03-23T00:00+01", "2026-W13", 7 * 24 * 60 - 60),
            ("Europe/Berlin", Month, "2026-10-01T00:00+02", "2026-10", 31 * 24 * 60 + 60),
            // The ends of a month and of a year.
            ("America/New_York", Month, "2028-02-29T23:59-05", "2028-02", 1),
            ("America/New_York", Month, "2026-12-31T23:59-05", "2026-12", 1),
            ("UTC", Week, "2027-01-03T23:59Z", "2026-W53", 1),
            ("Asia/Kolkata", Hour, "2026-12-27T09:00+05:30", "2026-12-27T03:30Z", 60),
        ] {
            let now = now.parse().unwrap();
            let period = period(zone, unit, now);
            assert_eq!(
                (&*period.label, period.time_left(now).as_secs()),
                (label, minutes_left * 60),
                "{zone} {unit:?} {now}"
            );
            assert_eq!(period.time_left(period.end + SignedDuration::from_secs(1)), Duration::ZERO);
        }
    }

    /// Havana and Santiago change their clocks at midnight, and Lord Howe Island by half an hour.
    #[test]
    fn each_period_of_a_year_has_a_new_label_and_ends_when_the_label_changes() {
        for zone in ["Europe/Berlin", "America/Havana", "America/Santiago", "Australia/Lord_Howe"] {
            for (unit, counts) in
                [(Hour, 8_760..=8_762), (Day, 365..=366), (Week, 53..=53), (Month, 12..=13)]
            {
                let mut now: Timestamp = "2025-01-01T12:00Z".parse().unwrap();
                let (last, mut labels) =
                    (now + SignedDuration::from_hours(365 * 24), HashSet::new());
                while now < last {
                    let current = period(zone, unit, now);
                    assert_eq!(
                        period(zone, unit, current.end - SignedDuration::from_nanos(1)),
                        current,
                        "{zone} {now}"
                    );
                    assert!(labels.insert(current.label), "{zone} {unit:?} {now}");
                    now = current.end;
                }
                assert!(counts.contains(&labels.len()), "{zone} {unit:?}: {}", labels.len());
            }
        }
    }

    #[test]
    fn time_zones_are_known_without_a_system_database() {
        assert!(jiff::tz::TimeZoneDatabase::bundled().get("Europe/Berlin").is_ok());
    }
}
