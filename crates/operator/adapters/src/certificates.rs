//! Creates CAs and certificates. The runtimes store them.
//!
//! Invariants:
//! 1. Clients and peers have separate CAs: a client certificate is never accepted on a peer port, or vice versa. Only
//!    the CA of an adopted cluster may serve both, until its last external member has left.
//! 2. A certificate never outlives its CA.
//! 3. The current time is passed in.

mod issued;
mod key;
mod rotation;

pub use issued::{Issued, Removal};
pub use key::to_sec1;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SerialNumber,
};
pub use rotation::{RotationStage, rotation_deadline};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

/// Certificates are backdated by this much, for peers whose clock is slow.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot issue a certificate for {subject:?}: {source}")]
    Issue {
        /// Requested common name.
        subject: String,
        source: rcgen::Error,
    },
    #[error("cannot write the list of revoked certificates: {0}")]
    RevocationList(rcgen::Error),
    #[error("the stored certificate of {what} cannot be parsed: {reason}; delete it to have it reissued")]
    Unreadable { what: String, reason: String },
    #[error("tls.key is not an unencrypted RSA, ECDSA (P-256, P-384) or Ed25519 key: store the CA's key as PEM")]
    UnsupportedKey,
    #[error("tls.key is not the key of tls.crt: store the CA's certificate and its own key")]
    WrongKey,
    #[error("tls.crt is not a CA certificate: store the CA's certificate, not one that it has issued")]
    NotCa,
}

/// Lifetimes and renewal of certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub validity: Duration,
    /// A certificate is renewed when less than this remains.
    pub renew_before: Duration,
    pub ca_validity: Duration,
    /// The rotation of a CA starts when less than this remains.
    pub ca_renew_before: Duration,
    pub first_ca: FirstCa,
    /// A rotation uses the remaining lifetime of the old CA, because clients may read their files only once.
    pub is_gradual: bool,
}

/// When the first CA of a cluster is rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstCa {
    /// Like all later ones.
    Own,
    /// Only once it has expired: others have issued certificates from it, and clients have copies of it.
    Kept,
    /// At once.
    Replaced,
}

impl Default for Policy {
    fn default() -> Self {
        const HOUR: Duration = Duration::from_secs(3600);
        Policy {
            validity: HOUR * 8760,
            renew_before: HOUR * 2160,
            ca_validity: HOUR * 43800,
            ca_renew_before: HOUR * 8760,
            first_ca: FirstCa::Own,
            is_gradual: false,
        }
    }
}

/// A certificate and its private key, both as PEM.
#[derive(Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub certificate: String,
    /// PKCS#8.
    pub key: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Never log a key.
        f.debug_struct("Identity")
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// For servers and clients: members use the same certificate as both.
    Member,
    /// For clients only.
    Client,
    /// For a client that must log in. The certificate has no common name, so it names no user.
    Connection,
}

/// A CA and the state of its rotation. Store it atomically.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateAuthority {
    /// Signs new certificates.
    pub current: Identity,
    /// Already trusted, signs after the next stage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Identity>,
    /// The certificates of CAs that are still trusted. Their keys are no longer needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// Incremented whenever [`CertificateAuthority::bundle`] changes.
    pub generation: u64,
    /// All members trust `next`, so it signs for clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_next_trusted: bool,
    /// The rotation in progress is a revocation, so it waits only for the members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_revoking: bool,
    /// The token of the last revocation.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub revocation: String,
    /// It has signed nothing, and gives way to the CA of the data that its cluster continues.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_provisional: bool,
}

impl CertificateAuthority {
    /// Creates a CA. Its name gets a random suffix, because issuers are identified by name.
    pub fn create(name: &str, policy: &Policy, now: SystemTime) -> Result<CertificateAuthority, Error> {
        Ok(CertificateAuthority {
            current: create_ca(name, policy.ca_validity, now)?,
            generation: 1,
            ..Self::default()
        })
    }

    /// Creates a CA to succeed those in the bundle `lost`, whose keys are gone. The first has issued the members'
    /// certificates. All stay trusted, and their certificates stay in use until the new one is trusted everywhere.
    pub fn succeed(
        mut lost: String,
        name: &str,
        policy: &Policy,
        now: SystemTime,
    ) -> Result<CertificateAuthority, Error> {
        let mut previous = None;
        if let [first, others @ ..] = &pem_blocks(&lost)[..]
            && !others.is_empty()
        {
            (previous, lost) = (Some(others.concat()), first.clone());
        }
        Ok(CertificateAuthority {
            current: Identity {
                certificate: lost,
                key: String::new(),
            },
            previous,
            next: Some(create_ca(name, policy.ca_validity, now)?),
            generation: 1,
            ..Self::default()
        })
    }

    /// The CA that signs. Members keep the current one for as long as possible, because clients may know no other.
    pub fn signing(&self, usage: Usage) -> &Identity {
        match &self.next {
            Some(next) if self.current.key.is_empty() || (self.is_next_trusted && usage != Usage::Member) => next,
            _ => &self.current,
        }
    }

    /// Takes over a CA, whose key may be PKCS#1, SEC 1 or PKCS#8. Fails unless it can sign.
    pub fn existing(current: Identity, policy: &Policy, now: SystemTime) -> Result<CertificateAuthority, Error> {
        let key = key::to_pkcs8(&current.key).ok_or(Error::UnsupportedKey)?;
        let pair = KeyPair::from_pem(&key).map_err(|_| Error::UnsupportedKey)?;
        inspect(&current.certificate, "the CA", |parsed| {
            // Certificates of version 1 have no extensions, and are accepted as roots.
            if !parsed.is_ca() && !parsed.extensions().is_empty() {
                return Err(Error::NotCa);
            }
            if *parsed.public_key().subject_public_key.data == *pair.public_key_raw() {
                Ok(())
            } else {
                Err(Error::WrongKey)
            }
        })??;
        let ca = CertificateAuthority {
            current: Identity { key, ..current },
            generation: 1,
            ..Self::default()
        };
        ca.issue("check", &[], Usage::Client, policy, now)?;
        Ok(ca)
    }

    /// Issues a certificate for `subject`, valid for `names` (DNS names and IP addresses).
    pub fn issue(
        &self,
        subject: &str,
        names: &[String],
        usage: Usage,
        policy: &Policy,
        now: SystemTime,
    ) -> Result<Identity, Error> {
        let refused = |source| Error::Issue {
            subject: subject.to_owned(),
            source,
        };
        let signing = self.signing(usage);
        let signer = KeyPair::from_pem(&signing.key).map_err(refused)?;
        let issuer = Issuer::from_ca_cert_pem(&signing.certificate, signer).map_err(refused)?;

        let mut params = CertificateParams::new(names.to_vec()).map_err(refused)?;
        params.distinguished_name = match usage {
            Usage::Member | Usage::Client => distinguished_name(DnType::CommonName, subject),
            // etcd would take a common name for a user, but this client must log in.
            Usage::Connection => distinguished_name(DnType::OrganizationalUnitName, subject),
        };
        params.not_before = (now - CLOCK_SKEW).into();
        params.not_after = (now + policy.validity)
            .min(expiry(&signing.certificate, subject)?)
            .into();
        params.serial_number = Some(serial());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = match usage {
            Usage::Member => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Usage::Client | Usage::Connection => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };

        let key = generate_key().map_err(refused)?;
        let certificate = params.signed_by(&key, &issuer).map_err(refused)?;
        Ok(Identity {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

/// Issues the certificates of one CA.
#[derive(Debug, Clone)]
pub struct Signer {
    pub ca: CertificateAuthority,
    pub policy: Policy,
    pub now: SystemTime,
}

impl Signer {
    /// Returns `old` while it is good, else a new certificate and, if it replaces one, the reason.
    pub fn renew(
        &self,
        old: Option<Identity>,
        subject: &str,
        names: &[String],
        usage: Usage,
    ) -> Result<(Identity, Option<String>), Error> {
        let mut reason = None;
        if let Some(old) = old {
            reason = self.ca.reason_to_renew(&old, names, usage, &self.policy, self.now);
            if reason.is_none() {
                return Ok((old, None));
            }
        }
        let new = self.ca.issue(subject, names, usage, &self.policy, self.now)?;
        Ok((new, reason))
    }
}

/// The expiry of a PEM certificate. `what` identifies it in errors.
pub fn expiry(certificate: &str, what: &str) -> Result<SystemTime, Error> {
    inspect(certificate, what, |parsed| {
        timestamp(parsed.validity().not_after.timestamp())
    })
}

/// The common name of a PEM certificate, which is the user in etcd. `what` identifies it in errors.
pub fn common_name_of(certificate: &str, what: &str) -> Result<String, Error> {
    let pem = parse(certificate, what)?;
    Ok(::tls::common_name(&pem.contents.into()).unwrap_or_default())
}

/// Whether a PEM certificate names another one as its issuer, or itself, as the CA at the end of a chain does.
pub fn has_issued(ca: &str, certificate: &str) -> bool {
    let (Ok(ca), Ok(certificate)) = (parse(ca, "CA"), parse(certificate, "leaf")) else {
        return false;
    };
    let (Ok(ca), Ok(certificate)) = (ca.parse_x509(), certificate.parse_x509()) else {
        return false;
    };
    certificate.issuer() == ca.subject()
}

/// Whether a port that trusts the CAs in the bundle `trusted` accepts certificates from a CA in the bundle `issuers`.
pub fn accepts_certificates_of(trusted: &str, issuers: &str) -> bool {
    let accepts = |trusted: &X509Certificate<'_>, issuer: &X509Certificate<'_>| {
        // Unrelated CAs often have the same name, so a name counts only for an intermediate CA.
        let is_below = issuer.issuer() == trusted.subject() && issuer.issuer() != issuer.subject();
        is_below || trusted.public_key().raw == issuer.public_key().raw
    };
    let is_accepted = |issuer: &X509Certificate<'_>| {
        let mut cas = pem_blocks(trusted).into_iter();
        cas.any(|ca| inspect(&ca, "the CA", |trusted| accepts(trusted, issuer)).unwrap_or(false))
    };
    let mut cas = pem_blocks(issuers).into_iter();
    cas.any(|ca| inspect(&ca, "the CA", is_accepted).unwrap_or(false))
}

/// Whether a PEM certificate is valid for `name`, which may itself be a wildcard. `what` identifies it in errors.
pub fn is_valid_for(certificate: &str, name: &str, what: &str) -> Result<bool, Error> {
    let any = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
    inspect(certificate, what, |parsed| {
        let names = names_in(parsed);
        names.iter().any(|has| has == name || Some(has) == any.as_ref())
    })
}

/// The certificates in a PEM text. As in Go, a damaged one is skipped.
pub fn pem_blocks(text: &str) -> Vec<String> {
    // `pem::parse_many` would reject all of them.
    let starts = text.match_indices("-----BEGIN CERTIFICATE-----");
    let blocks = starts.filter_map(|(start, _)| pem::parse(&text[start..]).ok());
    blocks.map(|block| to_pem(block.tag(), block.contents())).collect()
}

fn to_pem(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}

/// Moves the CA with this key to the start of a bundle, for a client that pairs the key with the first certificate.
pub fn with_signer_first(bundle: &str, key: &str) -> String {
    let Ok(pair) = KeyPair::from_pem(key) else {
        return bundle.to_owned();
    };
    let has_key = |ca: &X509Certificate<'_>| *ca.public_key().subject_public_key.data == *pair.public_key_raw();
    let mut cas = pem_blocks(bundle);
    cas.sort_by_key(|ca| !inspect(ca, "the CA", has_key).unwrap_or(false));
    cas.concat()
}

fn inspect<T>(certificate: &str, what: &str, read: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T, Error> {
    let pem = parse(certificate, what)?;
    let parsed = pem.parse_x509().map_err(|error| Error::Unreadable {
        what: what.to_owned(),
        reason: error.to_string(),
    })?;
    Ok(read(&parsed))
}

fn parse(certificate: &str, what: &str) -> Result<Pem, Error> {
    let unreadable = |reason: String| Error::Unreadable {
        what: what.to_owned(),
        reason,
    };
    match Pem::iter_from_buffer(certificate.as_bytes()).next() {
        Some(Ok(pem)) => Ok(pem),
        Some(Err(error)) => Err(unreadable(error.to_string())),
        None => Err(unreadable("no PEM block found".to_owned())),
    }
}

fn names_in(certificate: &X509Certificate<'_>) -> Vec<String> {
    match certificate.subject_alternative_name() {
        Ok(Some(san)) => san.value.general_names.iter().filter_map(name_of).collect(),
        _ => Vec::new(),
    }
}

fn name_of(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(dns) => Some((*dns).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|ip| IpAddr::from(ip).to_string()),
            16 => <[u8; 16]>::try_from(*bytes).ok().map(|ip| IpAddr::from(ip).to_string()),
            _ => None,
        },
        _ => None,
    }
}

fn timestamp(seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

fn create_ca(name: &str, validity: Duration, now: SystemTime) -> Result<Identity, Error> {
    let subject = format!("{name} {:08x}", rand::random::<u32>());
    let refused = |source| Error::Issue {
        subject: subject.clone(),
        source,
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(DnType::CommonName, &subject);
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + validity).into();
    params.serial_number = Some(serial());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    let key = generate_key().map_err(refused)?;
    let certificate = params.self_signed(&key).map_err(refused)?;
    Ok(Identity {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// The curve is that of our cert-manager certificates. With the library's default, P-384, a handshake takes several
/// times the CPU time, and all clients of a member reconnect at once when it restarts.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn distinguished_name(attribute: DnType, name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(attribute, name);
    subject
}

/// 63 random bits: positive and unpredictable, as RFC 5280 and the CA/Browser Forum require.
fn serial() -> SerialNumber {
    SerialNumber::from_slice(&(rand::random::<u64>() >> 1).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cas_are_compared_by_their_keys() {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name = distinguished_name(DnType::CommonName, name);
            params
        };
        let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let [ca, renewed, namesake] = [&key, &key, &other_key].map(|key| params("ca").self_signed(key).unwrap().pem());
        let intermediate = params("intermediate").signed_by(&other_key, &Issuer::new(params("ca"), &key));

        assert!(accepts_certificates_of(&ca, &(namesake.clone() + &renewed)));
        assert!(accepts_certificates_of(&ca, &intermediate.unwrap().pem()));
        assert!(!accepts_certificates_of(&ca, &namesake));
    }

    #[test]
    fn splits_a_bundle_into_certificates() {
        let one = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let two = "-----BEGIN CERTIFICATE-----\nBBBB\n-----END CERTIFICATE-----\n";
        assert_eq!(pem_blocks(&format!("{one}{two}")), [one, two]);
        assert_eq!(pem_blocks(&format!("{}{two}", &one[..30])), [two]);
        assert!(pem_blocks("garbage").is_empty());
    }

    #[test]
    fn rejects_malformed_pem() {
        let error = expiry("-----BEGIN NOTHING", "member a").expect_err("must not parse");
        assert!(error.to_string().contains("member a"), "{error}");
    }

    #[test]
    fn new_keys_use_p256_also_under_a_p384_ca() {
        let (policy, now) = (Policy::default(), SystemTime::now());
        let is_p256 = |pem: &str| KeyPair::from_pem(pem).unwrap().algorithm() == &rcgen::PKCS_ECDSA_P256_SHA256;
        assert!(is_p256(
            &CertificateAuthority::create("new", &policy, now).unwrap().current.key
        ));

        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let identity = Identity {
            certificate: params.self_signed(&key).unwrap().pem(),
            key: to_sec1(&key.serialize_pem()).unwrap(),
        };
        let ca = CertificateAuthority::existing(identity, &policy, now).unwrap();
        assert!(is_p256(&ca.issue("a", &[], Usage::Client, &policy, now).unwrap().key));
    }

    #[test]
    fn adopts_a_ca_only_with_its_own_key() {
        let (policy, now) = (Policy::default(), SystemTime::now());
        let create = || CertificateAuthority::create("old", &policy, now).expect("create a CA");
        let (old, other) = (create(), create());
        let adopt = |certificate: &str, key: &str| {
            let identity = Identity {
                certificate: certificate.into(),
                key: key.into(),
            };
            CertificateAuthority::existing(identity, &policy, now)
        };
        let Identity { certificate, key } = &old.current;
        adopt(certificate, key).expect("PKCS#8");
        let sec1 = to_sec1(key).expect("it is a P-256 key");
        assert!(sec1.starts_with("-----BEGIN EC PRIVATE KEY-----"));
        adopt(certificate, &sec1).expect("SEC 1");
        assert!(matches!(adopt(certificate, &other.current.key), Err(Error::WrongKey)));
        assert!(matches!(adopt(certificate, "secret"), Err(Error::UnsupportedKey)));
        let leaf = old
            .issue("a", &[], Usage::Client, &policy, now)
            .expect("issue a certificate");
        assert!(matches!(adopt(&leaf.certificate, &leaf.key), Err(Error::NotCa)));
    }
}
