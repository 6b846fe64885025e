//! Converts private keys to and from PKCS#8. kubeadm writes RSA keys as PKCS#1,
//! and k3s and cfssl write elliptic curve keys as SEC 1.

use super::to_pem;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::der_parser::parse_der;

const SEQUENCE: u8 = 0x30;
const OCTET_STRING: u8 = 0x04;
const BIT_STRING: u8 = 0x03;
const CURVE_FIELD: u8 = 0xa0;
const PUBLIC_KEY_FIELD: u8 = 0xa1;
const VERSION_1: &[u8] = &[0x02, 0x01, 0x01];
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
    Some(to_pem("PRIVATE KEY", &der))
}

/// A PKCS#8 key as SEC 1. `None` unless it is a P-256 or P-384 key.
pub fn to_sec1(pem: &str) -> Option<String> {
    let pair = rcgen::KeyPair::from_pem(pem).ok()?;
    let algorithms = [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384];
    let curve = CURVES[algorithms.iter().position(|known| *known == pair.algorithm())?];
    let (_, outer) = parse_der(pair.serialized_der()).ok()?;
    let (_, inner) = parse_der(outer.as_sequence().ok()?.get(2)?.as_slice().ok()?).ok()?;
    let private = inner.as_sequence().ok()?.get(1)?.as_slice().ok()?;
    let public = encode(BIT_STRING, &[&[0], pair.public_key_raw()].concat());
    let fields = [
        VERSION_1,
        &encode(OCTET_STRING, private),
        &encode(CURVE_FIELD, curve),
        &encode(PUBLIC_KEY_FIELD, &public),
    ];
    Some(to_pem("EC PRIVATE KEY", &encode(SEQUENCE, &fields.concat())))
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
