//! Locks out the clients that were removed from the spec.

use super::LocalRuntime;
use super::records::Layout;
use super::secure::Error;
use crate::api::events::EventReason;
use crate::certificates::Issued;
use crate::operator::reconciler::certificates::REVOCATION_LIST;
use crate::operator::reconciler::runtime::Event;
use crate::planner::resources::template;
use crate::system::files;
use std::path::PathBuf;
use std::time::SystemTime;

pub(super) fn list_file(layout: &Layout) -> PathBuf {
    layout.file("pki").join(REVOCATION_LIST)
}

fn record_file(layout: &Layout) -> PathBuf {
    layout.file("pki").join("issued.json")
}

pub(super) fn stored(layout: &Layout) -> Result<Option<Issued>, files::Error> {
    files::read_json(&record_file(layout))
}

/// Writes the record and its list, unless they are up to date. After a crash, the list is never behind the record.
pub(super) fn store(layout: &Layout, issued: &Issued) -> Result<(), Error> {
    if stored(layout)?.as_ref() != Some(issued) || !list_file(layout).exists() {
        files::write(&list_file(layout), &issued.revocation_list(SystemTime::now())?)?;
        files::write_json(&record_file(layout), issued)?;
    }
    Ok(())
}

impl LocalRuntime {
    /// Revokes the certificates of the clients that the spec no longer has. Returns the record, or `None` if the cluster
    /// has never had clients with certificates.
    pub(super) fn revoke_removed_clients(&self) -> Result<Option<Issued>, Error> {
        let (layout, desired) = (&self.observer.layout, &self.observer.desired);
        let stored = stored(layout)?;
        let has_certificates = desired.tls.client.is_some() && desired.issues_client_certificates();
        if stored.is_none() && (!has_certificates || desired.clients.is_empty()) && !desired.checks_revocations() {
            return Ok(None);
        }

        let mut issued = stored.unwrap_or_default();
        // Members read the list at each handshake. Without `clientCertAuth`, a certificate gives no access.
        if (desired.checks_revocations() || !desired.tls.client_cert_auth) && self.all_run(&template(desired)) {
            issued
                .pending()
                .clone()
                .keys()
                .for_each(|client| issued.confirm(client));
        }
        let is_in_spec = |name: &str| desired.clients.iter().any(|client| client.name == name);
        let removals = issued.revoke_others(is_in_spec, SystemTime::now());
        store(layout, &issued)?;

        for removal in removals {
            let event = Event {
                normal: removal.is_complete,
                ..Event::normal(EventReason::Certificates, removal.to_string())
            };
            super::log_event(layout, &event, self.verbose);
        }
        Ok(Some(issued))
    }
}
