//! Revokes one lease from the status page.
//!
//! The button, the form and its CSRF token all name the lease, so a revocation cannot reach another
//! holder of the lock.

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use maud::{Html, html};
use redlock_types::owner::is_drop_in;
use redlock_types::text;
use redlockd_api::api::error::{ApiError, ErrorCode};
use redlockd_format::counts::count;
use redlockd_format::duration::format_proto_duration;
use redlockd_format::holder::{DROP_IN_NOTICE, counts_as_released, held_for};
use redlockd_format::job::split_marker_name;
use redlockd_format::lock::{Lease, LockDescription, Occupancy};
use redlockd_redis::task::spawn_boxed;
use url::form_urlencoded;

use super::components::{
    self, address, failed_lookup, owner, reason, text_with_code, untrusted_text,
};
use super::layout::PageLayout;
use super::request::{Lookup, PageRequest, REQUEST_TIMEOUT};
use super::{PageConnection, json, response};
use crate::proto::revoke_response::Outcome;
use crate::proto::{Ending, HeldLock, Holder, ListRequest, RevokeRequest, RevokeResponse};

/// Maximum size of a form body. It fits the longest lock name and reason after URL encoding.
const MAX_FORM_BYTES: usize = 16 << 10;

/// A revocation that has started. Every submission of its form waits for the same result.
pub(super) type Revocation = Shared<BoxFuture<'static, Lookup<RevokeResponse>>>;

/// Renders the button that ends `lease`, or the command to copy, or nothing if the visitor has no
/// permission.
pub(super) fn offer(request: &PageRequest, lock: &LockDescription<'_>, lease: &Lease<'_>) -> Html {
    let Lease { name, holder, .. } = lease;
    let has_form = request.revoker_identity(name).is_some();
    if !has_form && !request.caller.identity.is_empty() {
        return Html::default();
    }

    html! {
        @if let Some(command) = end_hold(lease) {
            (command)
        } @else if !holder.revoked {
            @if has_form {
                form action="./revoke" {
                    input type="hidden" name="name" value=(name);
                    button name="lease" value=(holder.lease) { "Revoke…" }
                }
            } @else {
                p { "To revoke this lease, run:" }
                (command(&format!("revoke --lease {}", holder.lease), name))
            }
            @if lock.leases.len() <= 1 { (consequences(lock, lease)) }
        }
    }
}

/// Renders the command that ends the hold of `lease`, if stopping its renewals would not.
fn end_hold(Lease { name, holder, hold_left }: &Lease<'_>) -> Option<Html> {
    if counts_as_released(holder) {
        let effect = match split_marker_name(name) {
            Some(_) => "Ending the hold repeats the job: its next attempt in this period runs it.",
            None => "Ending the hold frees the lock immediately.",
        };
        return Some(html! { (command("unhold", name)) p { (effect) } });
    }

    // A drop-in does not renew its lock, so it would not notice a revocation.
    let is_drop_in = is_drop_in(&holder.owner);
    (hold_left.is_some() && (holder.revoked || is_drop_in)).then(|| {
        html! {
            (command(&format!("revoke --now --lease {}", holder.lease), name))
            p { "This command frees the lock at once, even if the holder is still working." }
            @if is_drop_in { p { (text_with_code(DROP_IN_NOTICE)) } }
        }
    })
}

/// Renders a `redlockd` command for the lock `name`, quoted for a shell.
fn command(words: &str, name: &str) -> Html {
    html! { code.copy { "redlockd " (words) " --reason 'why' -- " (text::shell_quote(name)) } }
}

/// Explains how a revocation of `lease` affects its holder and the waiters.
fn consequences(lock: &LockDescription<'_>, lease: &Lease<'_>) -> Html {
    let is_only_holder = lock.occupancy == Occupancy::Exclusive;
    html! {
        p {
            "A revoked lease cannot be renewed. "
            @if lease.hold_left.is_some() {
                "The lock is freed when the job stops and releases it. If the job has crashed, its "
                "hold stays, and the lock's page then shows the command that ends it. "
            } @else {
                "Its holder may keep working for up to " (lease.time_left()) ", and no other "
                "client takes its place before then. "
            }
            @match lock.waiters {
                _ if lock.leases.len() > 1 => "The other holders keep their leases.",
                1 if is_only_holder => "The waiting client can then acquire the lock.",
                waiters @ 2.. if is_only_holder => {
                    "The first of " (waiters) " waiting clients can then acquire the lock."
                },
                _ => {},
            }
        }
        @if is_drop_in(&lease.holder.owner) { p { (text_with_code(DROP_IN_NOTICE)) } }
    }
}

/// Shows the revoke form, or performs the revocation on a POST request.
pub(super) async fn page(
    State(connection): State<PageConnection>,
    mut request: PageRequest,
    body: Body,
) -> Response {
    if request.is_post {
        let Some(fields) = read_form(body).await else {
            let message = "the form data is too large or incomplete; reload the page and try again";
            return request.error_response(ApiError::new(ErrorCode::InvalidArgument, message));
        };
        request.fields = fields;
    }

    let (name, lease) = (request.field("name"), request.field("lease"));
    let Some(caller) = request.revoker_identity(name) else {
        let message = "revoking from the status page requires an authenticated client with the \
            `force` permission on this lock; log in, or use `redlockd revoke`";
        return request.error_response(ApiError::new(ErrorCode::PermissionDenied, message));
    };

    let tokens = &connection.pages.csrf_tokens;
    let action = format!("{lease:?} {name}");
    let layout = PageLayout { is_live: false, name, ..request.layout("Revoke") };
    if !request.is_post {
        let confirmation = confirmation(&request, || tokens.issue(&caller, &action)).await;
        return request.respond(layout, confirmation);
    }

    let result = match tokens.redeem(request.field("slip"), &caller, &action, || start(&request)) {
        Some(revocation) => revocation.await,
        None => Err(ApiError::new(
            ErrorCode::PermissionDenied,
            "the form is older than five minutes, or was not issued by this page; this request \
             revoked nothing",
        )),
    };
    match result {
        Ok(revoked) if request.wants_json => {
            response::json(StatusCode::OK, &json::object("RevokeResponse", &revoked))
        }
        Ok(RevokeResponse { outcome: Some(Outcome::Ending(ending)), .. }) => {
            request.respond(layout, Ok(revoked(name, &ending)))
        }
        Ok(_) => {
            let message = "the chosen lease has already ended, so this request changed nothing";
            request.respond(layout, Err(ApiError::new(ErrorCode::FailedPrecondition, message)))
        }
        Err(failure) if request.wants_json => response::failure(&failure),
        // The form stays, with its reason and a new token.
        Err(failure) => {
            let form = confirmation(&request, || tokens.issue(&caller, &action)).await;
            let data = html! { (components::error(&failure)) (form.unwrap_or_default()) };
            response::html(response::status(&failure), layout.render(data))
        }
    }
}

async fn read_form(body: Body) -> Option<Vec<(String, String)>> {
    let body =
        tokio::time::timeout(REQUEST_TIMEOUT, to_bytes(body, MAX_FORM_BYTES)).await.ok()?.ok()?;
    Some(form_urlencoded::parse(&body).into_owned().collect())
}

/// Starts the submitted revocation. It finishes even if the browser abandons the request, as it
/// does on a double click.
fn start(request: &PageRequest) -> Revocation {
    let message = RevokeRequest {
        name: request.field("name").to_owned(),
        reason: request.field("reason").to_owned(),
        if_lease: request.field("lease").to_owned(),
        now: false,
    };
    let (api, context) = (request.api.clone(), request.context());

    let revocation = async move { api.revoke(message, context).await }.boxed().shared();
    spawn_boxed(revocation.clone().map(drop));
    revocation
}

/// Renders the page of a lease that no longer holds `lock`. The browser's Back button leads here
/// after a revocation, so the page does not state why.
fn ended(lock: &LockDescription<'_>, id: &str) -> Html {
    html! {
        h1 { "The lease has ended" }
        p {
            "The lease " (untrusted_text(id)) " no longer holds " (components::lock(lock.name)) "."
            @if !lock.leases.is_empty() {
                " Another lease does. A holder that moves to another proxy gets a new lease ID."
            }
        }
        p { (back_link(lock.name)) }
    }
}

/// Renders the form for the requested lease. Calls `issue_token` only if that lease holds the lock.
async fn confirmation(request: &PageRequest, issue_token: impl FnOnce() -> String) -> Lookup<Html> {
    let (name, id) = (request.field("name"), request.field("lease"));
    if id.is_empty() {
        let message = "no lease was chosen; use the button beside a holder on the lock's page";
        return Err(ApiError::new(ErrorCode::InvalidArgument, message));
    }

    let state = request.lock(name).await?;
    let lock = LockDescription::new(name, &state);
    let Some(lease) = lock.leases.iter().find(|lease| lease.holder.lease == id) else {
        return Ok(ended(&lock, id));
    };
    let holder = lease.holder;
    let other_names = other_names(request, name, holder).await;

    Ok(html! {
        h1 { "Revoke " (untrusted_text(&text::name(name))) }
        p {
            "Lease " (id) ", held by " (owner(&holder.owner)) (held_for(holder))
            (reason(&holder.reason))
        }
        @if let Some(command) = end_hold(lease) {
            (command)
        } @else if holder.revoked {
            p { "This lease is already revoked. " (back_link(name)) }
        } @else {
            (other_names.unwrap_or_else(|failure| {
                failed_lookup("whether this lease also holds other names", &failure)
            }))
            (consequences(&lock, lease))
            form.act action="./revoke" method="post" {
                input type="hidden" name="name" value=(name);
                input type="hidden" name="lease" value=(id);
                input type="hidden" name="slip" value=(issue_token());
                label {
                    "Reason for revoking (recorded in this proxy's log and audit log)"
                    input name="reason" value=(request.field("reason")) maxlength="256" required
                        autofocus;
                }
                p { button.grave { "Revoke" } " " (back_link(name)) }
            }
        }
    })
}

/// Renders a warning if the lease of `holder` also holds other names than `name`.
///
/// Only the holder's lock ID lists them, and each has a lease ID of its own.
async fn other_names(request: &PageRequest, name: &str, holder: &Holder) -> Lookup<Html> {
    let list = ListRequest { owner: holder.owner.clone(), page_size: u32::MAX, ..<_>::default() };
    let page = request.api.list(list, request.context()).await?;
    let own = page.locks.iter().find(|lock| lock.lease == holder.lease && lock.held_for.is_some());
    let others = page.locks.iter().filter(|lock| lock.name != name);
    let (same, different): (Vec<_>, Vec<_>) =
        others.partition(|lock| own.is_some_and(|own| is_same_grant(own, lock)));

    // A listing has only one of a shared lock's leases.
    let may_hide_reader = holder.holders > 0 && different.iter().any(|lock| lock.holders > 1);
    let is_cut = page.restricted || !page.next_page_token.is_empty();
    let is_incomplete = is_cut || may_hide_reader || (own.is_none() && !different.is_empty());
    Ok(html! {
        @if !same.is_empty() {
            p.fair-text {
                "The holder was granted " (count(same.len() as u64, "other name")) " together with "
                "this one. A lease on several names ends on all of them:"
            }
            ul { @for lock in same { li { (components::lock(&lock.name)) } } }
        }
        @if is_incomplete {
            p.soft { "The lease also ends on any of its names that this page cannot list." }
        }
    })
}

/// Returns whether one lease holds both locks, judged by the millisecond of their grant, their
/// owner, their reason and their fencing token.
fn is_same_grant(own: &HeldLock, other: &HeldLock) -> bool {
    // A subtree lock shares each of its parents, which have neither its reason nor its token.
    let is_below = other.name.strip_prefix(&own.name).is_some_and(|rest| rest.starts_with('/'));
    let is_parent = own.holders > 0 && own.name.starts_with("//") && is_below;

    (own.held_for, &own.owner) == (other.held_for, &other.owner)
        && (is_parent || (own.fencing_token, &own.reason) == (other.fencing_token, &other.reason))
}

/// Renders the result of a revocation. It has no button, which could belong to the next holder.
fn revoked(name: &str, Ending { owner: label, lease, free_in }: &Ending) -> Html {
    html! {
        h1 { "Revoked the lease of " (owner(label)) " on " (untrusted_text(&text::name(name))) }
        p {
            "The lease " (lease) " cannot be renewed. It ends when its holder releases it, or in "
            (format_proto_duration(*free_in)) "."
        }
        p { (back_link(name)) }
    }
}

fn back_link(name: &str) -> Html {
    html! { a href=(address("./lock", &[("name", name)])) { "Back to the lock" } }
}
