//! The list of held locks, in pages, with a form that filters it by name prefix, owner and host.

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};
use redlock_types::owner::owner_without_pid;
use redlock_types::text;
use redlockd_api::api::page_token;
use redlockd_engine::lease::LockName;
use redlockd_format::counts::lock_count_summary;

use super::components::{address, held_locks, untrusted_text};
use super::layout::PageLayout;
use super::request::{Lookup, PageRequest};
use super::{json, response, wait_queues};
use crate::proto::{ListRequest, OverviewRequest, OverviewResponse};

/// The criteria that select the locks. An empty one matches every lock.
#[derive(Clone, Copy)]
struct Filter<'a> {
    prefix: &'a str,
    owner: &'a str,
    host: &'a str,
}

impl Filter<'_> {
    fn address(self, page: &str, page_token: &str) -> String {
        let Self { prefix, owner, host } = self;
        let token = ("page_token", page_token);
        address(page, &[("prefix", prefix), ("owner", owner), ("host", host), token])
    }

    /// Returns whether the owner has no process ID, so that it stands for all of its processes.
    fn has_owner_group(self) -> bool {
        !self.owner.is_empty() && owner_without_pid(self.owner) == self.owner
    }

    /// Returns the `redlockd list` command with this filter, or `None` if there is no such command.
    fn command(self) -> Option<String> {
        let mut command = "redlockd list".to_owned();
        for (flag, value) in
            [("--owner=", self.owner), ("--host=", self.host), ("-- ", self.prefix)]
        {
            if !value.is_empty() {
                command += &format!(" {flag}{}", text::shell_quote(value));
            }
        }
        (!self.has_owner_group()).then_some(command)
    }
}

pub(super) async fn page(request: PageRequest) -> Response {
    let [prefix, owner, host, token] =
        ["prefix", "owner", "host", "page_token"].map(|name| request.field(name));
    let filter = Filter { prefix, owner, host };
    let layout = PageLayout {
        section: "Locks",
        json: filter.address("./locks.json", token),
        controls: controls(filter),
        ..request.layout("Locks")
    };

    let (mut overview, next) = match fetch(&request, filter, token).await {
        Ok(page) => page,
        Err(failure) => return request.respond(layout, Err(failure)),
    };
    if request.wants_json {
        let mut body = json::object("OverviewResponse", &overview);
        body["next_page_token"] = next.into();
        return response::json(StatusCode::OK, &body);
    }

    let waits = request.waits(prefix).await;
    let is_cut = overview.locks > overview.first.len() as u64;
    let data = html! {
        p.soft { (lock_count_summary(&overview)) }
        (wait_queues::add_total_waiters(&mut overview.first, &waits))
        @if !overview.first.is_empty() { (held_locks(&overview.first)) }
        p.pages {
            @if !token.is_empty() { a href=(filter.address("./locks", "")) { "First page" } }
            @if !next.is_empty() {
                a rel="next" href=(filter.address("./locks", &next)) { "Next page" }
            }
        }
        @if let Some(command) = filter.command().filter(|_| is_cut) {
            p.soft { "This command lists all of them: " code { (command) } }
        }
    };
    request.respond(layout, Ok(data))
}

/// Returns the overview with the locks of one page in `first`, and the token of the next page.
///
/// The first page comes from the cached overview, because each `List` call scans every key.
async fn fetch(
    request: &PageRequest,
    filter: Filter<'_>,
    token: &str,
) -> Lookup<(OverviewResponse, String)> {
    let [prefix, owner, host] = [filter.prefix, filter.owner, filter.host].map(str::to_owned);
    let view = OverviewRequest { prefix, owner, host, activity_only: false };
    let mut overview = request.api.overview(view.clone(), request.context()).await?;

    // A browser refreshes until the scan has finished, but a script reads the first page only once.
    if token.is_empty() && !(overview.unfinished && request.wants_json) {
        // An unfinished scan can still find names that belong on this page.
        let has_more = !overview.unfinished && overview.locks > overview.first.len() as u64;
        let last = overview.first.last().filter(|_| has_more);
        let last = last.and_then(|lock| LockName::parse_stored(&lock.name).ok());
        return Ok((overview, last.as_ref().map(page_token::encode).unwrap_or_default()));
    }

    let OverviewRequest { prefix, owner, host, .. } = view;
    let list = ListRequest { prefix, owner, host, page_token: token.into(), ..<_>::default() };
    let page = request.api.list_all_processes(list, request.context()).await?;
    overview.first = page.locks;
    Ok((overview, page.next_page_token))
}

fn controls(Filter { prefix, owner, host }: Filter<'_>) -> Html {
    let trimmed = [prefix, owner, host].map(text::without_margin);
    let is_by_owner = prefix.is_empty() && !owner.is_empty();
    let held_by = if is_by_owner { "Held by " } else { " held by " };
    let criteria = [(" with prefix ", prefix), (held_by, owner), (" on host ", host)];
    let fields =
        [("Name prefix", "prefix", prefix), ("Owner", "owner", owner), ("Host", "host", host)];

    html! {
        h1 {
            @if !is_by_owner { "Locks" }
            @for (words, value) in criteria {
                @if !value.is_empty() { (words) (untrusted_text(&text::name(value))) }
            }
        }
        form.filters action="./locks" {
            @for (label, name, value) in fields {
                label {
                    (label)
                    input name=(name) value=(value) autocapitalize="none" spellcheck="false";
                }
            }
            button { "Filter" }
        }
        @if trimmed != [prefix, owner, host] {
            @let filter = Filter { prefix: trimmed[0], owner: trimmed[1], host: trimmed[2] };
            p.fair-text {
                "A filter starts or ends with whitespace. "
                a href=(filter.address("./locks", "")) { "Search without it" }
            }
        }
    }
}
