//! Renders the recent events of a lock, as recorded by this proxy.

use std::time::Duration;

use maud::{Html, html};
use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::history::{EventText, describe_event};

use super::components::{failed_lookup, owner, text_with_code, untrusted_text};
use super::request::Lookup;
use crate::proto::{HistoryEvent, HistoryEventKind, HistoryResponse};

/// Minimum number of recorded releases needed to estimate how long a lock is typically held.
const MIN_HOLD_SAMPLES: usize = 3;

/// Renders the "Recent events" section of a lock's status page, with the newest event first.
pub(super) fn render(history: &Lookup<HistoryResponse>) -> Html {
    html! {
        h2 { "Recent events" }
        @match history {
            Err(failure) => (failed_lookup("the events", failure)),
            Ok(history) if history.events.is_empty() => p.soft {
                "No events recorded by this proxy in the last "
                (format_proto_duration(history.reaches_back)) "."
            },
            Ok(history) => {
                table { tbody {
                    @for event in history.events.iter().rev() { (row(event, &history.proxy)) }
                } }
                p.soft {
                    (text_with_code("Only events recorded by this proxy are shown. `redlockd \
                        history` merges the events of all proxies listed in `--server`."))
                }
            },
        }
    }
}

fn row(event: &HistoryEvent, proxy: &str) -> Html {
    let EventText { kind, before_owner, after_owner, detail } = describe_event(event, proxy);
    html! {
        tr {
            td.when { (format_proto_duration(event.ago)) " ago" }
            td {
                (kind) " " (before_owner) " " (owner(&event.owner)) (after_owner)
                @if let Some(line) = detail.lines().next() { small { (untrusted_text(line)) } }
            }
        }
    }
}

/// Returns the median time for which the lock was held, or `None` if the history has too few
/// releases.
pub(super) fn typical_hold_time(history: &HistoryResponse) -> Option<Duration> {
    let releases = history.events.iter().filter(|event| event.kind() == HistoryEventKind::Released);
    let mut hold_times: Vec<Duration> = releases
        .filter_map(|event| from_proto(event.lasted))
        .filter(|time| !time.is_zero())
        .collect();
    if hold_times.len() < MIN_HOLD_SAMPLES {
        return None;
    }

    hold_times.sort_unstable();
    Some(hold_times[hold_times.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::proto_duration;

    fn event(kind: HistoryEventKind, seconds: u64) -> HistoryEvent {
        HistoryEvent {
            kind: kind.into(),
            owner: "<b>me</b>".to_owned(),
            ago: Some(proto_duration(Duration::from_secs(seconds))),
            lasted: Some(proto_duration(Duration::from_secs(seconds))),
            detail: "<i>why</i>".to_owned(),
            count: 1,
            ..HistoryEvent::default()
        }
    }

    fn history(events: Vec<HistoryEvent>) -> HistoryResponse {
        HistoryResponse {
            events,
            reaches_back: Some(proto_duration(Duration::from_secs(60))),
            ..HistoryResponse::default()
        }
    }

    #[test]
    fn events_are_rendered_newest_first() {
        let kinds = (1..=8).filter_map(|kind| HistoryEventKind::try_from(kind).ok());
        let events = kinds.zip((1..=8).rev()).map(|(kind, ago)| event(kind, ago)).collect();
        let page = render(&Ok(history(events))).into_string();
        assert!(
            !page.contains("<b>") && !page.contains("<i>") && !page.contains("unspecified"),
            "{page}"
        );
        assert!(page.find("refused to ").unwrap() < page.find("granted to ").unwrap(), "{page}");
        assert_eq!(page.matches("<tr>").count(), 8);
        let empty = render(&Ok(history(Vec::new()))).into_string();
        assert!(empty.contains("No events recorded by this proxy in the last 1m."));
    }

    #[test]
    fn typical_hold_time_needs_three_releases() {
        let released = |seconds| event(HistoryEventKind::Released, seconds);
        assert_eq!(typical_hold_time(&history(vec![released(1), released(2)])), None);
        let known = history(vec![
            released(100),
            released(1),
            released(2),
            event(HistoryEventKind::Granted, 50),
        ]);
        assert_eq!(typical_hold_time(&known), Some(Duration::from_secs(2)));
    }
}
