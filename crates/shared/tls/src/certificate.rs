//! Properties of single certificates that Go's crypto/x509 checks.

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::prelude::{ASN1Time, FromDer, ParsedExtension, X509Certificate, X509Version};

use crate::verifier::Usage;

/// The common name of the subject. Like Go, uses the last of several.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let last = parsed.subject().iter_common_name().last()?;
    text(last.attr_value())
}

/// Decodes a string as Go does (crypto/x509/parser.go, parseASN1String).
fn text(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    match value.tag() {
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let units: Vec<u16> = bytes
                .chunks_exact(2)
                .map(|pair| u16::from_be_bytes([pair[0], pair[1]]))
                .collect();
            String::from_utf16(&units).ok()
        }
        _ => String::from_utf8(bytes.to_vec()).ok(),
    }
}

/// Whether a certificate can be used now and for this purpose, whoever issued it.
pub(crate) fn is_valid(certificate: &X509Certificate<'_>, now: UnixTime, usage: Usage) -> bool {
    let Ok(now) = i64::try_from(now.as_secs())
        .map_err(drop)
        .and_then(|now| ASN1Time::from_timestamp(now).map_err(drop))
    else {
        return false;
    };

    let allows_usage = match certificate.extended_key_usage() {
        Ok(Some(extension)) => {
            let allowed = extension.value;
            allowed.any
                || match usage {
                    Usage::Server => allowed.server_auth,
                    Usage::Client => allowed.client_auth,
                }
        }
        Ok(None) => true,
        Err(_) => false,
    };

    let has_unknown_critical_extension = certificate.extensions().iter().any(|extension| {
        extension.critical
            && matches!(
                extension.parsed_extension(),
                ParsedExtension::UnsupportedExtension { .. }
                    | ParsedExtension::ParseError { .. }
                    | ParsedExtension::Unparsed
            )
    });

    certificate.validity().is_valid_at(now) && allows_usage && !has_unknown_critical_extension
}

/// Whether a certificate may issue others, with this many intermediate certificates below it.
pub(crate) fn may_issue(certificate: &X509Certificate<'_>, intermediates: usize) -> bool {
    let has_room = match certificate.basic_constraints() {
        Ok(Some(extension)) => {
            let room = extension.value.path_len_constraint;
            extension.value.ca && room.is_none_or(|room| intermediates <= room as usize)
        }
        // Only version 1 has no such extension.
        Ok(None) => certificate.version() != X509Version::V3,
        Err(_) => false,
    };
    let can_sign = match certificate.key_usage() {
        Ok(usage) => usage.is_none_or(|usage| usage.value.key_cert_sign()),
        Err(_) => false,
    };
    has_room && can_sign
}
