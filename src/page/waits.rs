//! Who waits for what, and what is in trouble because of that.

use std::time::Duration;

use crate::markup::Markup;
use crate::people::overview::count;
use crate::people::span::{lasts, of, span};
use crate::proto::{Deadlock, Holder, ListWaitsResponse, Waiter, WaitingLine};

use super::parts::{figure, foreign, heads, lock, owner};

/// Rows of each list.
const ROWS: usize = 10;

/// Few things take longer.
const LONG: Duration = Duration::from_secs(60);

/// So long is too long where the lock is held so many times as long as it is as a rule.
const LONGER: Duration = Duration::from_secs(10);
const MUCH: u32 = 5;

/// A line in which somebody waits, and what is known of its lock.
pub struct Stuck<'a> {
    /// Who waits.
    pub line: &'a WaitingLine,
    /// For whom.
    pub holder: Option<Holder>,
    /// For how long the lock is held as a rule.
    pub rule: Option<Duration>,
}

impl Stuck<'_> {
    /// Whether somebody should look after it.
    pub fn is_trouble(&self) -> bool {
        let held_for = self.holder.as_ref().and_then(|holder| of(holder.held_for)).unwrap_or_default();
        waited(self.line) >= LONG || self.rule.is_some_and(|rule| held_for >= MUCH * rule)
    }
}

/// For how long the first one has.
fn waited(line: &WaitingLine) -> Duration {
    line.first.first().and_then(|first| of(first.waited)).unwrap_or_default()
}

/// Lines in which somebody has waited for so long that it may be trouble, whoever waits longest first.
pub fn long(waits: &ListWaitsResponse) -> Vec<&WaitingLine> {
    let mut long: Vec<&WaitingLine> = waits.lines.iter().filter(|line| waited(line) >= LONGER).collect();
    long.sort_by_key(|line| std::cmp::Reverse(waited(line)));
    long
}

/// Callers who wait for each other.
pub fn circle(page: &mut Markup, deadlock: &Deadlock) {
    page.leaf(
        "p",
        &[],
        "These wait for each other, and none of them can go on until one gives back what it has, or it is taken away:",
    );
    page.tag("ul", &[], |list| {
        for member in &deadlock.members {
            list.tag("li", &[], |item| {
                let waiter = member.waiter.clone().unwrap_or_default();
                owner(item, &waiter.owner);
                item.text(" has ");
                lock(item, &member.holds);
                item.text(" and waits for ");
                lock(item, &member.wants);
                item.text(format!(", for {} so far.", lasts(waiter.waited)));
            });
        }
    });
}

/// Those lines, each with who keeps it waiting, if that is known.
pub fn stuck(page: &mut Markup, lines: &[Stuck<'_>]) {
    if lines.is_empty() {
        return;
    }
    page.leaf("h2", &[], "Waiting for long");
    page.tag("table", &[], |table| {
        heads(table, &["Lock", "#Longest wait"]);
        table.tag("tbody", &[], |body| lines.iter().for_each(|stuck| body.tag("tr", &[], |row| one(row, stuck))));
    });
}

fn one(row: &mut Markup, Stuck { line, holder, rule }: &Stuck<'_>) {
    row.tag("td", &[], |cell| {
        lock(cell, &line.name);
        cell.tag("small", &[], |small| {
            small.text(format!("{} in line. ", count(line.waiters.into(), "caller")));
            let Some(holder) = holder else { return };
            small.text("Held by ");
            owner(small, &holder.owner);
            let held_for = lasts(holder.held_for);
            small.text(if held_for.is_empty() { String::new() } else { format!(" for {held_for}") });
            small.text(rule.map(|rule| format!(", as a rule for {}", span(rule))).unwrap_or_default());
            if !holder.reason.is_empty() {
                small.text(": ");
                foreign(small, &holder.reason);
            }
        });
    });
    figure(row, lasts(line.first.first().and_then(|first| first.waited)));
}

/// The longest lines.
pub fn lines(section: &mut Markup, waits: &ListWaitsResponse) {
    section.leaf("h2", &[], "Longest lines");
    if waits.lines.is_empty() {
        return section.leaf("p", &[("class", &"soft")], "Nobody waits.");
    }
    section.leaf("p", &[("class", &"soft")], format!("{} in all.", count(waits.waiters.into(), "caller")));
    section.tag("table", &[], |table| {
        heads(table, &["Lock", "#In line", "#Longest wait"]);
        table.tag("tbody", &[], |body| {
            for line in waits.lines.iter().take(ROWS) {
                body.tag("tr", &[], |row| {
                    row.tag("td", &[], |cell| lock(cell, &line.name));
                    figure(row, line.waiters);
                    figure(row, lasts(line.first.first().and_then(|first| first.waited)));
                });
            }
        });
    });
}

/// Who waits for a name, in their order.
pub fn line(page: &mut Markup, line: &[Waiter], waiters: u32) {
    if line.is_empty() {
        return;
    }
    page.leaf("h2", &[], "The line");
    page.tag("table", &[], |table| {
        heads(table, &["Who waits", "#For", "#At most for another"]);
        table.tag("tbody", &[], |body| {
            for waiter in line {
                body.tag("tr", &[], |row| {
                    row.tag("td", &[], |cell| {
                        owner(cell, &waiter.owner);
                        cell.leaf("small", &[], &waiter.proxy);
                    });
                    figure(row, lasts(waiter.waited));
                    figure(row, lasts(waiter.waits_still));
                });
            }
        });
    });
    if let Some(more) = waiters.checked_sub(line.len() as u32).filter(|more| *more > 0) {
        page.leaf("p", &[("class", &"soft")], format!("And {more} more at this proxy."));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{DeadlockMember, proto_duration};

    fn waiter(seconds: u64) -> Waiter {
        let owner = "<b>me</b>".to_owned();
        Waiter { owner, waited: Some(proto_duration(Duration::from_secs(seconds))), ..Waiter::default() }
    }

    fn waits() -> ListWaitsResponse {
        let line = |name: &str, seconds| WaitingLine { name: name.to_owned(), waiters: 40, first: vec![waiter(seconds)] };
        let member = DeadlockMember { waiter: Some(waiter(3)), holds: "<i>a</i>".to_owned(), wants: "<i>b</i>".to_owned() };
        ListWaitsResponse {
            lines: vec![line("<i>short</i>", 9), line("<i>long</i>", 11), line("<i>longer</i>", 600)],
            deadlocks: vec![Deadlock { members: vec![member.clone(), member] }],
            waiters: 120,
            restricted: false,
        }
    }

    #[test]
    fn lines_are_told_with_who_keeps_them_waiting() {
        let waits = waits();
        let long = long(&waits);
        assert_eq!(long.iter().map(|line| line.name.as_str()).collect::<Vec<_>>(), ["<i>longer</i>", "<i>long</i>"]);
        let holder = Holder { owner: "<b>it</b>".to_owned(), reason: "<b>why</b>".to_owned(), ..Holder::default() };
        let mut page = Markup::default();
        let rule = Some(Duration::from_millis(2_500));
        stuck(
            &mut page,
            &[Stuck { line: long[0], holder: Some(holder), rule }, Stuck { line: long[1], holder: None, rule: None }],
        );
        lines(&mut page, &waits);
        waits.deadlocks.iter().for_each(|deadlock| circle(&mut page, deadlock));
        line(&mut page, &[waiter(5)], 3);
        let page = page.finish();
        for text in [
            "Held by",
            ", as a rule for 2.5 s",
            "&lt;b&gt;why",
            "10 min",
            "40 callers in line",
            "120 callers in all",
            " and waits for ",
            "And 2 more",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!page.contains("<i>") && !page.contains("<b>"), "{page}");
    }

    #[test]
    fn a_wait_is_trouble_after_a_minute_or_where_the_lock_is_held_for_much_longer_than_as_a_rule() {
        let waits = waits();
        let is_trouble = |line: usize, held: u64, rule: Option<u64>| {
            let holder = Holder { held_for: Some(proto_duration(Duration::from_secs(held))), ..Holder::default() };
            Stuck { line: long(&waits)[line], holder: Some(holder), rule: rule.map(Duration::from_secs) }.is_trouble()
        };
        assert!(is_trouble(0, 1, None) && is_trouble(0, 20, Some(20)));
        assert!(is_trouble(1, 20, Some(4)) && !is_trouble(1, 20, Some(5)) && !is_trouble(1, 20, None));
    }
}
