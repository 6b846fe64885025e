//! Round trips of all signing methods with keys from rcgen and openssl.

use std::path::{Path, PathBuf};
use std::process::Command;
use test_support::{run, tool};

use super::*;

fn openssl(dir: &Path, arguments: &str) {
    run(Command::new(tool("openssl"))
        .args(arguments.split(' '))
        .current_dir(dir));
}

fn jwt(options: &[(&str, &str)]) -> Result<Jwt, TokenFlagError> {
    Jwt::new(&options.iter().copied().collect())
}

fn file(dir: &Path, name: &str, content: &str) -> String {
    let path: PathBuf = dir.join(name);
    std::fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

fn round_trip(method: &str, private: &str, public: &str) {
    let signer = jwt(&[("sign-method", method), ("priv-key", private)]).unwrap();
    let token = signer.sign("alice", 17, "p").unwrap();
    let user = Some(AuthInfo {
        username: "alice".into(),
        revision: 17,
    });
    assert_eq!(signer.verify(&token, |_, _| true), user, "{method}");
    let mut tampered = token.clone();
    tampered.insert(token.find('.').unwrap() + 3, 'x');
    assert_eq!(signer.verify(&tampered, |_, _| true), None);
    assert_eq!(signer.verify(token.rsplit_once('.').unwrap().0, |_, _| true), None);
    if !public.is_empty() {
        let verifier = jwt(&[("sign-method", method), ("pub-key", public)]).unwrap();
        assert_eq!(verifier.verify(&token, |_, _| true), user, "{method}");
        assert_eq!(
            verifier.sign("alice", 17, "p").unwrap_err().to_string(),
            "auth: token signing attempted with verify-only key"
        );
        jwt(&[("sign-method", method), ("pub-key", public), ("priv-key", private)]).unwrap();
    }
}

#[test]
fn hmac_tokens_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let secret = file(dir.path(), "secret", "s3cret\n");
    for method in ["HS256", "HS384", "HS512"] {
        round_trip(method, &secret, "");
    }
    let short = jwt(&[("sign-method", "HS256"), ("priv-key", &secret), ("ttl", "1ns")]).unwrap();
    let token = short.sign("alice", 1, "p").unwrap();
    assert_eq!(short.verify(&token, |_, _| true), None, "expired");
    // The flag determines the algorithm, not the token.
    let other = jwt(&[("sign-method", "HS512"), ("priv-key", &secret)]).unwrap();
    assert_eq!(
        other.verify(
            &jwt(&[("sign-method", "HS256"), ("priv-key", &secret)])
                .unwrap()
                .sign("a", 1, "p")
                .unwrap(),
            |_, _| true
        ),
        None
    );
    let none = format!(
        "{}.{}.",
        URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#),
        URL_SAFE_NO_PAD.encode("{}")
    );
    for garbage in ["", ".", "..", "a.b.c", "ä.ö.ü", &none] {
        assert_eq!(other.verify(garbage, |_, _| true), None, "{garbage:?}");
    }
    let empty = file(dir.path(), "empty", "");
    assert!(jwt(&[("sign-method", "HS256"), ("priv-key", &empty)]).is_err());
}

#[test]
fn accepts_keys_from_rcgen() {
    let dir = tempfile::tempdir().unwrap();
    for (method, kind) in [
        ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
        ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
        ("EdDSA", &rcgen::PKCS_ED25519),
    ] {
        let pair = rcgen::KeyPair::generate_for(kind).unwrap();
        let private = file(dir.path(), "key", &pair.serialize_pem());
        let public = file(dir.path(), "pub", &pair.public_key_pem());
        round_trip(method, &private, &public);
        let certificate = rcgen::CertificateParams::default().self_signed(&pair).unwrap();
        round_trip(method, &private, &file(dir.path(), "crt", &certificate.pem()));
        let other = rcgen::KeyPair::generate_for(kind).unwrap().public_key_pem();
        let other = file(dir.path(), "other", &other);
        let error = jwt(&[("sign-method", method), ("priv-key", &private), ("pub-key", &other)])
            .unwrap_err()
            .to_string();
        assert!(error.contains("do not match"), "{error}");
        let error = jwt(&[("sign-method", "RS256"), ("priv-key", &private)])
            .unwrap_err()
            .to_string();
        assert!(error.contains("does not match"), "{error}");
    }
}

#[test]
#[ignore = "needs openssl"]
fn accepts_keys_from_openssl() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    openssl(dir, "genrsa -traditional -out rsa1.pem 2048");
    let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    openssl(dir, "pkcs8 -topk8 -nocrypt -in rsa1.pem -out rsa8.pem");
    openssl(dir, "rsa -in rsa1.pem -pubout -out rsa.pub");
    openssl(dir, "rsa -in rsa1.pem -RSAPublicKey_out -out rsa1.pub");
    for method in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"] {
        for (private, public) in [("rsa1.pem", "rsa.pub"), ("rsa8.pem", "rsa1.pub")] {
            round_trip(method, &path(private), &path(public));
        }
    }
    for (method, curve) in [("ES256", "prime256v1"), ("ES384", "secp384r1")] {
        openssl(dir, &format!("ecparam -name {curve} -genkey -out ec1.pem"));
        openssl(dir, "pkcs8 -topk8 -nocrypt -in ec1.pem -out ec8.pem");
        openssl(dir, "ec -in ec1.pem -pubout -out ec.pub");
        round_trip(method, &path("ec1.pem"), &path("ec.pub"));
        round_trip(method, &path("ec8.pem"), &path("ec.pub"));
    }
    openssl(dir, "genpkey -algorithm ed25519 -out ed.pem");
    openssl(dir, "pkey -in ed.pem -pubout -out ed.pub");
    round_trip("EdDSA", &path("ed.pem"), &path("ed.pub"));
}
