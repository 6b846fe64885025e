//! The list of revoked certificates (`--client-crl-file`, `--peer-crl-file`). As in etcd, only serial numbers are
//! compared.
//!
//! Invariants:
//! - While the file cannot be read, no certificate is accepted, but open connections stay.
//! - A connection ends when its certificate is revoked. etcd checks only the handshake.

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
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
    /// The file from which `revoked` was parsed. Comparing it takes far less time than parsing it again.
    parsed: Mutex<Option<Vec<u8>>>,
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
            parsed: Mutex::default(),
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
        // The lock keeps a slower caller from putting back an older list.
        let mut parsed = self.parsed.lock();
        let bytes = std::fs::read(&self.path)?;
        if parsed.as_ref() == Some(&bytes) {
            return Ok(());
        }

        let pem = x509_parser::pem::parse_x509_pem(&bytes).ok();
        let der = pem.as_ref().map_or(&bytes, |(_, pem)| &pem.contents);
        let (_, list) = CertificateRevocationList::from_der(der)?;
        let serials: Serials = list
            .iter_revoked_certificates()
            .map(|one| one.serial().clone())
            .collect();

        // An unchanged list wakes no connection.
        if *self.revoked.borrow() != serials {
            self.revoked.send_replace(serials);
        }
        *parsed = Some(bytes);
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

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
        date_time_ymd,
    };

    use super::*;

    fn list_of(serial: u64) -> Vec<u8> {
        let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap());
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&issuer).unwrap().der().to_vec()
    }

    #[test]
    fn parses_the_file_only_when_its_content_has_changed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let list = RevocationList::new(file.path().to_str().unwrap());
        let load = |content: &[u8]| {
            std::fs::write(file.path(), content).unwrap();
            list.reload().ok().map(|()| list.revoked.borrow().clone())
        };
        let serials = |serial: u64| Some(Serials::from([serial.into()]));

        let first = list_of(7);
        assert_eq!(load(&first), serials(7));
        // Parsing the file again would bring the serial number back.
        list.revoked.send_replace(Serials::new());
        assert_eq!(load(&first), Some(Serials::new()));
        assert_eq!(load(&list_of(8)), serials(8));
        assert_eq!([load(b"damaged"), load(b"damaged")], [None, None]);
        assert_eq!(load(&first), serials(7));
    }
}
