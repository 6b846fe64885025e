//! Converts private keys to PKCS#8. kubeadm writes RSA keys as PKCS#1, and k3s and cfssl write elliptic curve keys as SEC 1.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 0x04;
const VERSION_0: &[u8] = &[0x02, 0x01, 0x00];
/// The object identifier rsaEncryption, with NULL parameters.
const RSA: &[u8] = &[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 5, 0];
/// The object identifier id-ecPublicKey.
const ELLIPTIC_CURVE: &[u8] = &[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
/// The object identifiers of P-256 and P-384.
const CURVES: [&[u8]; 2] = [
    &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7],
    &[6, 5, 0x2b, 0x81, 4, 0, 0x22],
];

/// The PEM key as PKCS#8. `None` if it is no unencrypted key, or uses another curve.
pub(super) fn to_pkcs8(pem: &str) -> Option<String> {
    let wrap = |algorithm: &[u8], key: &[u8]| {
        let fields = [VERSION_0, &encode(SEQUENCE, algorithm), &encode(OCTET_STRING, key)];
        encode(SEQUENCE, &fields.concat())
    };
    let der = match PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()? {
        PrivateKeyDer::Pkcs1(key) => wrap(RSA, key.secret_pkcs1_der()),
        PrivateKeyDer::Sec1(key) => {
            let key = key.secret_sec1_der();
            let is_named = |curve: &&[u8]| key.windows(curve.len()).any(|part| part == *curve);
            wrap(&[ELLIPTIC_CURVE, CURVES.into_iter().find(is_named)?].concat(), key)
        }
        key => key.secret_der().to_vec(),
    };
    let lines: Vec<String> = der.chunks(48).map(|line| STANDARD.encode(line)).collect();
    let label = "PRIVATE KEY";
    Some(format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    ))
}

/// A DER value.
fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits: Vec<u8> = length.into_iter().skip_while(|byte| *byte == 0).collect();
    let mut value = vec![tag];
    match digits[..] {
        [short] if short < 0x80 => {}
        _ => value.push(0x80 | digits.len() as u8),
    }
    value.extend(digits);
    value.extend(content);
    value
}
