//! Describes lock history events for `redlockd history` and the status page.

use std::time::Duration;

use redlock_proto::{HistoryEvent, HistoryEventKind, duration};

use super::duration::format_duration;

/// Minimum time that a client must have waited for a lock before the history shows the wait.
///
/// A shorter wait is just the network round trip to the nodes.
const MIN_REPORTED_WAIT: Duration = Duration::from_millis(100);

/// A human-readable description of a lock event, in parts.
///
/// The text is split around the owner label, so that the status page can render the label as a
/// link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventText {
    /// Kind of the lock event in words, such as `granted` or `released`.
    pub kind: String,
    /// Preposition between the event kind and the lock owner's name, such as `to` in `granted to
    /// ann`.
    pub before_owner: String,
    /// End of the event description, after the lock owner's name, such as ` after 1.2s, token 7`.
    /// May be empty.
    pub after_owner: String,
    /// Reason for the event, or empty. May contain unescaped client input and line breaks.
    pub detail: String,
}

/// Returns the protobuf name of the event kind, in lowercase and without the enum prefix.
pub fn kind_name(event: &HistoryEvent) -> String {
    event.kind().as_str_name().trim_start_matches("HISTORY_EVENT_KIND_").to_lowercase()
}

/// Builds the human-readable description of a lock event. `proxy` is the name of the proxy that
/// recorded the event.
pub fn describe_event(event: &HistoryEvent, proxy: &str) -> EventText {
    use HistoryEventKind::{
        Adopted, Expired, Granted, HandedOver, Lost, Refused, Released, Revoked, Unrenewed,
        Unspecified,
    };

    let lasted = duration(event.lasted);
    let after = format!(" after {}", format_duration(lasted));
    let waited = if lasted < MIN_REPORTED_WAIT { "" } else { &after };
    let token = event.fencing_token.map(|token| format!(", token {token}")).unwrap_or_default();

    let (before_owner, after_owner) = match event.kind() {
        Granted | HandedOver => ("to".to_owned(), format!("{waited}{token}")),
        Adopted => (format!("by proxy {proxy} for"), String::new()),
        // The proxy has no hold time for a release by token of another proxy's grant.
        Released if lasted.is_zero() => ("by".to_owned(), String::new()),
        Released | Lost => ("by".to_owned(), after),
        Expired => ("for".to_owned(), after),
        Revoked => ("from".to_owned(), String::new()),
        Refused if event.count > 1 => (
            "to".to_owned(),
            format!("{waited}, the last of {} refused requests in a row", event.count),
        ),
        Refused => ("to".to_owned(), waited.to_owned()),
        Unrenewed => ("renewed here for".to_owned(), String::new()),
        Unspecified => ("for".to_owned(), String::new()),
    };

    let detail = match event.kind() {
        // The detail of an adoption is the previous lease ID, which serves only to merge histories.
        Adopted => String::new(),
        Lost => event.detail.replace('_', " "),
        Unrenewed => format!("it may have been renewed or released at a proxy other than {proxy}"),
        _ => event.detail.clone(),
    };

    let kind = match event.kind() {
        Released if !detail.is_empty() => "kept".to_owned(),
        Unrenewed => "no longer".to_owned(),
        _ => kind_name(event).replace('_', " "),
    };
    EventText { kind, before_owner, after_owner, detail }
}

#[cfg(test)]
mod tests {
    use redlock_proto::proto_duration;

    use super::*;

    #[test]
    fn every_kind_of_event_is_described() {
        use HistoryEventKind::{
            Adopted, Expired, Granted, HandedOver, Lost, Refused, Released, Revoked, Unrenewed,
        };
        for (kind, ms, count, detail, expected) in [
            (Granted, 99, 1, "", "granted to ann, token 7 []"),
            (HandedOver, 1_299, 1, "", "handed over to ann after 1.2s, token 7 []"),
            (Adopted, 5_000, 1, "0123", "adopted by proxy p for ann []"),
            (Released, 0, 1, "", "released by ann []"),
            (Released, 3, 1, "", "released by ann after 3ms []"),
            (Released, 3, 1, "until noon", "kept by ann after 3ms [until noon]"),
            (Lost, 5_000, 1, "not_held", "lost by ann after 5s [not held]"),
            (Expired, 9_999, 1, "", "expired for ann after 9.9s []"),
            (
                Unrenewed,
                9_999,
                1,
                "",
                "no longer renewed here for ann [it may have been renewed or released at a proxy \
                 other than p]",
            ),
            (Revoked, 5_000, 1, "by ops: job_1", "revoked from ann [by ops: job_1]"),
            (Refused, 2, 1, "held", "refused to ann [held]"),
            (
                Refused,
                100,
                4,
                "held",
                "refused to ann after 100ms, the last of 4 refused requests in a row [held]",
            ),
        ] {
            let (lasted, detail) =
                (Some(proto_duration(Duration::from_millis(ms))), detail.to_owned());
            let event = HistoryEvent {
                kind: kind.into(),
                lasted,
                count,
                detail,
                fencing_token: Some(7),
                ..Default::default()
            };
            let EventText { kind, before_owner, after_owner, detail } = describe_event(&event, "p");
            assert_eq!(format!("{kind} {before_owner} ann{after_owner} [{detail}]"), expected);
        }
    }
}
