//! The list of revoked certificates (`--client-crl-file`, `--peer-crl-file`). As in etcd, only serial numbers are
//! compared.
//!
//! Invariants:
//! - While the file cannot be read, no certificate is accepted, but open connections stay.
//! - A connection ends when its certificate is revoked. etcd checks only the handshake.

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::Rejection;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Serials = HashSet<BigUint>;

#[derive(Debug)]
pub(super) struct RevocationList {
    path: String,
    /// The last content that could be read.
    revoked: watch::Sender<Serials>,
    poller: std::sync::Once,
}

/// A certificate chain that was not revoked at its handshake.
#[derive(Debug)]
pub struct Admitted {
    serials: Serials,
    revoked: watch::Receiver<Serials>,
}

impl RevocationList {
    pub fn new(path: &str) -> Arc<RevocationList> {
        Arc::new(RevocationList {
            path: path.to_owned(),
            revoked: watch::Sender::default(),
            poller: std::sync::Once::new(),
        })
    }

    /// Checks that no certificate of the chain is in the file, which is DER or PEM.
    pub fn admit(self: &Arc<Self>, chain: &[CertificateDer<'_>]) -> Result<Admitted, Rejection> {
        self.poller.call_once(|| drop(tokio::spawn(poll(Arc::downgrade(self)))));
        self.reload().map_err(|error| Rejection::UnreadableList {
            path: self.path.clone(),
            reason: error.to_string(),
        })?;

        let mut serials = Serials::new();
        for certificate in chain {
            let (_, parsed) = X509Certificate::from_der(certificate)?;
            serials.insert(parsed.tbs_certificate.serial);
        }
        if let Some(serial) = self.revoked.borrow().intersection(&serials).next() {
            return Err(Rejection::Revoked(serial.clone()));
        }
        let revoked = self.revoked.subscribe();
        Ok(Admitted { serials, revoked })
    }

    fn reload(&self) -> Result<(), Box<dyn std::error::Error>> {
        let bytes = std::fs::read(&self.path)?;
        let der = match x509_parser::pem::parse_x509_pem(&bytes) {
            Ok((_, pem)) => pem.contents,
            Err(_) => bytes,
        };
        let (_, list) = CertificateRevocationList::from_der(&der)?;
        let serials: Serials = list
            .iter_revoked_certificates()
            .map(|one| one.serial().clone())
            .collect();

        // An unchanged list wakes no connection.
        if *self.revoked.borrow() != serials {
            self.revoked.send_replace(serials);
        }
        Ok(())
    }
}

async fn poll(list: Weak<RevocationList>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(list) = list.upgrade() else { return };
        // The next handshake reports the error.
        list.reload().ok();
    }
}

impl Admitted {
    /// Waits until a certificate of the chain is revoked.
    pub async fn revoked(mut self) {
        let is_revoked = |revoked: &Serials| !revoked.is_disjoint(&self.serials);
        let is_list_gone = self.revoked.wait_for(is_revoked).await.is_err();
        if is_list_gone {
            std::future::pending().await
        }
    }
}
