//! Who waits, at every proxy: each leaves a note on the nodes while somebody has waited for long, and reads those of the others when it is asked, or
//! when callers here may wait for each other (`engine::circles`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use futures::future::join_all;
use tokio::time::Instant;
use tracing::info;

use crate::engine::circles::{Member, circles};
use crate::engine::round::{Note, NotesSurvey};
use crate::engine::waits::Report;
use crate::node::mailbox::NoReply;
use crate::node::{Key, Op, script};

use super::Coordinator;
use super::ask::{Question, ask_all};

/// Where the notes of all proxies are listed.
const LIST: &str = "redlockd:waits";

/// For how long a note stands: it is written again every second.
const STANDS: Duration = Duration::from_secs(5);

/// Between two notes, unless somebody may wait in a circle.
const EVERY: Duration = Duration::from_secs(1);

/// What was read is good for so long: a page and its readers ask again and again.
const FRESH: Duration = Duration::from_millis(200);

/// What this proxy has told the others, and heard of them.
#[derive(Default)]
pub(super) struct Waits {
    name: OnceLock<String>,
    told: Mutex<Option<Instant>>,
    heard: tokio::sync::Mutex<Option<(Instant, Arc<[Report]>)>>,
    /// A look for circles is under way.
    looking: AtomicBool,
}

impl Coordinator {
    /// To be called now and then: tells the other proxies who waits here, and finds those who wait for each other.
    pub(super) fn look_after_waits(self: &Arc<Self>) {
        let now = self.env.now();
        let (lines, may_be_a_circle) = self.waiting.long_waits(now, self.wall_ms());
        let mut told = self.waits.told.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = told.is_none_or(|at| may_be_a_circle || now - at >= EVERY);
        // That nobody waits any more is said once. No note is deleted: a node that was not there would go on telling the old one.
        if (lines.is_empty() && told.take().is_some()) || (!lines.is_empty() && is_due) {
            *told = (!lines.is_empty()).then_some(now);
            self.leave_note(Report { proxy: self.name().to_owned(), lines }.write(), now);
        }
        if !may_be_a_circle {
            self.metrics.deadlocks(0);
        } else if !self.waits.looking.swap(true, Ordering::AcqRel) {
            let this = self.clone();
            self.tasks.spawn(async move {
                this.break_circles().await;
                this.waits.looking.store(false, Ordering::Release);
            });
        }
    }

    /// What people call this proxy: its host and port, if they are known.
    pub fn name(&self) -> &str {
        self.waits.name.get().map_or(self.channels.me(), String::as_str)
    }

    /// Calls it so, for good.
    pub fn call_it(&self, name: String) {
        // Once is enough.
        let _ = self.waits.name.set(name);
    }

    /// In milliseconds since 1970.
    pub(super) fn wall_ms(&self) -> u64 {
        let since = self.env.wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn leave_note(&self, text: String, now: Instant) {
        let (key, ms) = (format!("{LIST}:{}", self.channels.me()).into(), STANDS.as_millis() as u64);
        ask_all(&self.links, &Arc::new(NoReply), now, Op::Note { key, text: text.into(), ms, list: LIST.into() });
    }

    /// All who wait, at this proxy and at the others; what can not be read is left out.
    pub async fn waits(&self) -> Arc<[Report]> {
        let mut heard = self.waits.heard.lock().await;
        if let Some((at, reports)) = &*heard
            && self.env.now() - *at < FRESH
        {
            return reports.clone();
        }
        let lines = self.waiting.all_waits(self.env.now(), self.wall_ms());
        let here = Report { proxy: self.name().to_owned(), lines };
        let reports: Arc<[Report]> = std::iter::once(here).chain(self.others().await).collect();
        *heard = Some((self.env.now(), reports.clone()));
        reports
    }

    async fn others(&self) -> Vec<Report> {
        let Some(Some((list, _))) = self.notes(vec![LIST.into()]).await.pop() else { return Vec::new() };
        let keys: Vec<Key> = list.lines().filter(|key| !key.ends_with(self.channels.me())).map(Key::from).collect();
        let age = |left: u64| (STANDS.as_millis() as u64).saturating_sub(left);
        self.notes(keys).await.into_iter().flatten().map(|(text, left)| Report::read(&text, age(left))).collect()
    }

    /// What stands there.
    pub(super) async fn notes(&self, keys: Vec<Key>) -> Vec<Option<Note>> {
        let Some(key) = keys.first().cloned() else { return Vec::new() };
        let question = Arc::new(Question::new(NotesSurvey::new(self.settings.quorum, keys.len())));
        // No vote: whoever follows the call is not told.
        ask_all(&self.links, &question, self.env.now(), Op::ReadNotes { key, keys: script::pack(&keys) });
        question.answer().await
    }

    /// Of each circle with somebody who would rather be refused, one goes: at its own proxy.
    async fn break_circles(&self) {
        let here = Report { proxy: self.name().to_owned(), lines: self.waiting.long_waits(self.env.now(), self.wall_ms()).0 };
        let reports: Vec<Report> = std::iter::once(here).chain(self.others().await).collect();
        let found = circles(&reports);
        // Each shard sees all of them: one counts it, that with the first name for which a caller of this proxy waits.
        let firsts = found.iter().filter_map(|circle| {
            circle.0.iter().filter(|member| member.proxy == self.name()).map(|member| &member.wants).min()
        });
        self.metrics.deadlocks(firsts.filter(|name| self.waiters(name) > 0).count());
        for circle in found {
            let Some(who) = circle.gives_way().filter(|member| member.proxy == self.name()).cloned() else { continue };
            // Its members say what they hold: the nodes know.
            if join_all(circle.0.iter().map(|member| self.is_held_still(member))).await.into_iter().all(|stands| stands) {
                info!(
                    name = who.wants.as_str(),
                    callers = circle.0.len(),
                    "callers wait for each other; one of them is refused"
                );
                self.waiting.refuse(&who, &Arc::new(circle));
            }
        }
    }

    async fn is_held_still(&self, Member { holds, .. }: &Member) -> bool {
        self.leases(&holds.name).await.is_ok_and(|leases| leases.contains(&holds.lease))
    }
}
