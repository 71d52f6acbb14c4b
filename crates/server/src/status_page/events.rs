//! Renders the recent events of a lock, as recorded by this proxy.

use std::time::Duration;

use redlockd_format::duration::{format_proto_duration, from_proto};
use redlockd_format::history::{EventText, describe_event};

use super::components::{owner, table_body, untrusted_text};
use super::dashboard::text_with_code;
use crate::html_builder::HtmlBuilder;
use crate::proto::{HistoryEvent, HistoryEventKind, HistoryResponse};

/// Minimum number of recorded releases needed to estimate how long a lock is typically held.
const MIN_HOLD_SAMPLES: usize = 3;

/// Renders the "Recent events" section of a lock's status page, with the newest event first.
pub(super) fn render(page: &mut HtmlBuilder, history: &HistoryResponse) {
    page.leaf("h2", &[], "Recent events");
    if history.events.is_empty() {
        let period = format_proto_duration(history.reaches_back);
        let text = format!("No events recorded by this proxy in the last {period}.");
        page.leaf("p", &[("class", &"soft")], text);
        return;
    }

    page.tag("table", &[], |table| {
        table_body(table, history.events.iter().rev(), |row, event| {
            let age = format!("{} ago", format_proto_duration(event.ago));
            row.leaf("td", &[("class", &"when")], age);
            row.tag("td", &[], |cell| render_event(cell, event, &history.proxy));
        });
    });

    page.tag("p", &[("class", &"soft")], |line| {
        text_with_code(
            line,
            "Only events recorded by this proxy are shown. `redlockd history` merges the events of \
             all proxies listed in `--server`.",
        );
    });
}

fn render_event(cell: &mut HtmlBuilder, event: &HistoryEvent, proxy: &str) {
    let EventText { kind, before_owner, after_owner, detail } = describe_event(event, proxy);
    cell.text(format!("{kind} {before_owner} "));
    owner(cell, &event.owner);
    cell.text(after_owner);

    if let Some(first_line) = detail.lines().next() {
        cell.tag("small", &[], |small| untrusted_text(small, first_line));
    }

    // Unlike `redlockd history`, the page cannot check an expiry against other proxies' events.
    if event.kind() == HistoryEventKind::Expired {
        cell.leaf(
            "small",
            &[],
            "The lease may have been renewed or released through another proxy.",
        );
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
        let mut page = HtmlBuilder::default();
        render(
            &mut page,
            &history(kinds.zip((1..=8).rev()).map(|(kind, ago)| event(kind, ago)).collect()),
        );
        let page = page.finish();
        assert!(
            !page.contains("<b>") && !page.contains("<i>") && !page.contains("unspecified"),
            "{page}"
        );
        assert!(page.find("refused to ").unwrap() < page.find("granted to ").unwrap(), "{page}");
        assert_eq!(page.matches("<tr>").count(), 8);
        let mut page = HtmlBuilder::default();
        render(&mut page, &history(Vec::new()));
        assert!(page.finish().contains("No events recorded by this proxy in the last 1m."));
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
