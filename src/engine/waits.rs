//! Who waits for what, as proxies tell each other: for people, and to find those who wait for each other. Never asked when a lock is granted.
//!
//! As a text, because it stands on the nodes for some seconds: a line for each thing, its fields between tabs. Names, labels and addresses have no
//! control characters. Lines that are not known are passed over: newer proxies may say more.

use std::fmt::Write;

use super::lease::{LeaseId, LockName, Mode};

/// The most waiters of a line that are told of one by one.
pub const TOLD_OF: usize = 64;

/// Somebody who waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// Its public label; empty if it gave none.
    pub owner: String,
    /// Since when, in milliseconds since 1970 by the clock of its proxy.
    pub since_ms: u64,
    /// For how long by now.
    pub waited_ms: u64,
    /// For how long it will still.
    pub more_ms: u64,
    /// How it wants the lock.
    pub mode: Mode,
    /// It wants one of several slots: any holder's release helps it.
    pub any_slot: bool,
    /// It would rather be refused than wait in a circle.
    pub refuses: bool,
    /// What it has meanwhile, by its own word.
    pub holds: Vec<Holds>,
}

/// A lease of somebody who waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holds {
    /// Which.
    pub lease: LeaseId,
    /// On what.
    pub name: LockName,
    /// How.
    pub mode: Mode,
}

/// Those who wait for one lock at one proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// Which lock.
    pub name: LockName,
    /// How many they are.
    pub waiters: u32,
    /// Some of them, whoever waits longest first.
    pub first: Vec<Waiter>,
}

/// All who wait at one proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// What people call the proxy.
    pub proxy: String,
    /// Their lines.
    pub lines: Vec<Line>,
}

fn letter(mode: Mode) -> char {
    match mode {
        Mode::Alone => 'a',
        Mode::Shared => 's',
    }
}

fn mode(text: &str) -> Mode {
    if text.starts_with('s') { Mode::Shared } else { Mode::Alone }
}

impl Report {
    /// As the nodes keep it.
    pub fn write(&self) -> String {
        let mut text = format!("proxy\t{}\n", self.proxy);
        for Line { name, waiters, first } in &self.lines {
            // A text takes everything.
            let _ = writeln!(text, "line\t{waiters}\t{}", name.as_str());
            for Waiter { owner, since_ms, waited_ms, more_ms, mode, any_slot, refuses, holds } in first {
                let how: String = [(true, letter(*mode)), (*any_slot, 'n'), (*refuses, 'r')]
                    .into_iter()
                    .filter_map(|(is_so, letter)| is_so.then_some(letter))
                    .collect();
                let _ = writeln!(text, "waits\t{since_ms}\t{waited_ms}\t{more_ms}\t{how}\t{owner}");
                for Holds { lease, name, mode } in holds {
                    let _ = writeln!(text, "holds\t{lease}\t{}\t{}", letter(*mode), name.as_str());
                }
            }
        }
        text
    }

    /// Reads it, when it is `age_ms` old. What can not be read is left out.
    pub fn read(text: &str, age_ms: u64) -> Self {
        let mut report = Self::default();
        for line in text.lines() {
            // Passed over, with what belongs to it.
            let _ = report.take(line, age_ms);
        }
        report
    }

    fn take(&mut self, line: &str, age_ms: u64) -> Option<()> {
        let (kind, rest) = line.split_once('\t')?;
        match kind {
            "proxy" => self.proxy = rest.to_owned(),
            "line" => {
                let (waiters, name) = rest.split_once('\t')?;
                let name = LockName::stored(name).ok()?;
                self.lines.push(Line { name, waiters: waiters.parse().ok()?, first: Vec::new() });
            }
            "waits" => {
                let mut fields = rest.splitn(5, '\t');
                let mut number = || fields.next()?.parse::<u64>().ok();
                let (since_ms, waited_ms, more_ms) = (number()?, number()?, number()?);
                let (how, owner) = (fields.next()?, fields.next()?);
                self.lines.last_mut()?.first.push(Waiter {
                    owner: owner.to_owned(),
                    since_ms,
                    waited_ms: waited_ms.saturating_add(age_ms),
                    more_ms: more_ms.saturating_sub(age_ms),
                    mode: mode(how),
                    any_slot: how.contains('n'),
                    refuses: how.contains('r'),
                    holds: Vec::new(),
                });
            }
            "holds" => {
                let mut fields = rest.splitn(3, '\t');
                let lease = LeaseId::parse(fields.next()?)?;
                let (how, name) = (fields.next()?, LockName::stored(fields.next()?).ok()?);
                self.lines.last_mut()?.first.last_mut()?.holds.push(Holds { lease, name, mode: mode(how) });
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn waiter(text: &str, number: u64, flags: u8) -> Waiter {
        let mode = if flags & 1 > 0 { Mode::Shared } else { Mode::Alone };
        let lease = LeaseId::parse("0123456789abcdef").unwrap();
        let holds = (0..flags % 3).map(|_| Holds { lease, name: LockName::new(text).unwrap(), mode }).collect();
        Waiter {
            owner: text.to_owned(),
            since_ms: number,
            waited_ms: number / 2,
            more_ms: number / 3,
            mode,
            any_slot: flags & 2 > 0,
            refuses: flags & 4 > 0,
            holds,
        }
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(lines in prop::collection::vec(("[^\\p{Cc}]{1,20}", any::<u32>(), any::<u8>()), 0..5), age in 0_u64..100) {
            let line = |(text, number, flags): &(String, u32, u8)| Line {
                name: LockName::new(text).unwrap_or_else(|_| LockName::new("x").unwrap()),
                waiters: *number,
                first: vec![waiter("name", u64::from(*number), *flags), waiter("x y", 7, 0)],
            };
            let report = Report { proxy: "web-1:50051".to_owned(), lines: lines.iter().map(line).collect() };
            prop_assert_eq!(Report::read(&report.write(), 0), report.clone());
            let older = Report::read(&report.write(), age);
            for (old, new) in older.lines.iter().flat_map(|line| &line.first).zip(report.lines.iter().flat_map(|line| &line.first)) {
                prop_assert_eq!(old.waited_ms, new.waited_ms + age);
                prop_assert_eq!(old.more_ms, new.more_ms.saturating_sub(age));
            }
        }

        #[test]
        fn any_text_is_read(text in "(proxy|line|waits|holds|other|[0-9]{1,3}|as|\\t|\\n|\\PC){0,40}") {
            Report::read(&text, 5).write();
        }
    }

    #[test]
    fn what_newer_proxies_say_besides_is_passed_over() {
        let text = "proxy\tp\nline\t2\ta\nwaits\t1\t2\t3\tanr?\tann\nmood\tbad\nholds\t0123456789abcdef\ta\tb\n";
        let report = Report::read(text, 0);
        let waiter = &report.lines[0].first[0];
        assert!(waiter.any_slot && waiter.refuses && waiter.owner == "ann" && waiter.holds[0].name.as_str() == "b");
    }
}
