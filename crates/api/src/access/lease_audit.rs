//! Writes a caller's lease events to the audit log.

use redlockd_cluster::coordinator::inspect::history::{
    LeaseEvent, LeaseObserver, LeaseRecord, LeaseRef, RevocationDetails,
};
use redlockd_cluster::coordinator::lock_id::LockId;
use redlockd_engine::fencing::Token;
use redlockd_engine::lease::identity::lease_id;
use redlockd_engine::lease::validity::ceil_millis;
use redlockd_engine::lease::{LeaseId, LockName, LockValue, OwnerLabel};
use serde_json::json;

use super::authorization::CallerAuthorizer;

impl LeaseObserver for CallerAuthorizer {
    fn on_event(&self, record: &LeaseRecord<'_>) {
        let name = record.lease.name();
        match (record.event, record.lease) {
            (LeaseEvent::Revoked(details), _) => self.audit_revocation("revoked", name, details),
            (LeaseEvent::ReleasedByToken(details), _) => {
                self.audit_revocation("released", name, details);
            }
            (_, LeaseRef::Id(id)) => self.audit_holder_event(id, record),
            // The entry for a change of a hold is written before the change.
            (_, LeaseRef::Key(..)) => {}
        }
    }
}

impl CallerAuthorizer {
    /// Writes one entry for each lock name of the lease, if lease events are audited.
    fn audit_holder_event(&self, id: &LockId, record: &LeaseRecord<'_>) {
        let Some((caller, audit)) = self.lease_audit() else { return };
        let lease_fields = |name: &LockName, value| {
            let fields = caller.encoded_caller_fields().text("name", name.as_str());
            fields.text("lease", &public_id(value).to_string())
        };

        for (name, value) in record.ended_id().into_iter().flat_map(LockId::requested_keys) {
            audit.cancel_renewal((name.clone(), public_id(value)));
        }

        for (name, value) in id.requested_keys() {
            let (event, mut fields) = match record.event {
                LeaseEvent::Granted { ttl, owner, .. } => {
                    let fields = lease_fields(name, value)
                        .value("token", id.token.map(Token::get))
                        .value("ttl_ms", ttl.as_millis());
                    ("granted", fields.text("owner", owner.map_or("", OwnerLabel::as_str)))
                }
                LeaseEvent::Adopted(before) => {
                    let mut fields = lease_fields(name, value);
                    if let Some((_, old)) = before.requested_keys().find(|(it, _)| *it == name) {
                        fields = fields.text("previous_lease", &public_id(old).to_string());
                    }
                    ("adopted", fields)
                }
                LeaseEvent::Released => ("released", lease_fields(name, value)),
                LeaseEvent::Lost(why) => ("lost", lease_fields(name, value).text("why", why)),
                LeaseEvent::Renewed
                | LeaseEvent::RenewedInSession
                | LeaseEvent::ReleasedTooLate
                | LeaseEvent::ReleasedByToken(_)
                | LeaseEvent::Revoked(_)
                | LeaseEvent::HoldChanged { .. } => break,
            };
            if let Some(hold) = record.hold {
                fields = fields.value("hold_ms", ceil_millis(hold));
            }

            // The next holder can be granted the lock before the nodes have confirmed a release.
            match record.event {
                LeaseEvent::Released => audit.log_backdated(event, fields, record.at),
                _ => audit.log_encoded(event, fields),
            }
        }

        if let Some(validity) = record.validity {
            for (name, value) in id.requested_keys() {
                let lease = (name.clone(), public_id(value));
                let fields = lease_fields(name, value);
                // A call can reach any proxy, and another one may have logged its last renewal.
                if matches!(record.event, LeaseEvent::Renewed) {
                    audit.log_first_renewal(&lease, &fields);
                }
                audit.defer_renewal(lease, validity.as_duration(), fields);
            }
        }
    }

    /// Writes the entry `event`, whether or not other lease events are audited.
    fn audit_revocation(
        &self,
        event: &'static str,
        name: &LockName,
        details: &RevocationDetails<'_>,
    ) {
        if details.is_deleted
            && let Some((_, audit)) = self.lease_audit()
        {
            audit.cancel_renewal((name.clone(), details.lease));
        }

        let fields = vec![
            ("name", json!(name.as_str())),
            ("reason", json!(details.reason)),
            ("now", json!(details.is_deleted)),
            ("lease", json!(details.lease.to_string())),
            ("owner", json!(details.owner.map_or("", OwnerLabel::as_str))),
        ];
        self.log_event(event, fields);
    }
}

fn public_id(value: &LockValue) -> LeaseId {
    lease_id(value.as_str().as_bytes())
}
