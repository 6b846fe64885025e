//! Texts of connection errors.

use std::error::Error;
use std::io;

use rustls::AlertDescription;

/// The text of an error and its causes. An alert of the other side has Go's words, which people search for:
/// `remote error: tls: bad certificate`.
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut current = Some(error);
    while let Some(error) = current {
        // An io::Error has the text of the error inside, but skips it as its source.
        if let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            current = Some(inner);
            continue;
        }
        let text = match error.downcast_ref() {
            Some(rustls::Error::AlertReceived(alert)) => format!("remote error: tls: {}", alert_text(*alert)),
            _ => error.to_string(),
        };
        if parts.last().is_none_or(|last| !last.contains(&text)) {
            parts.push(text);
        }
        current = error.source();
    }
    parts.join(": ")
}

/// Go's texts (crypto/tls/alert.go).
fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::UnrecognisedName => "unrecognized name",
        // The others are the names with spaces, such as BadCertificate.
        other => {
            let name = format!("{other:?}");
            let words = name.chars().flat_map(|letter| {
                let space = letter.is_ascii_uppercase().then_some(' ');
                space.into_iter().chain([letter.to_ascii_lowercase()])
            });
            return words.collect::<String>().trim_start().to_owned();
        }
    };
    text.to_owned()
}
