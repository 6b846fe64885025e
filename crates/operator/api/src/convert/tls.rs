//! Validation and conversion of `spec.tls`.

use super::Checker;
use crate::etcd_cluster as spec;
use crate::quantity::Duration;
use planner::spec as plan;

pub(super) fn tls(check: &mut Checker, tls: &spec::Tls) -> plan::Tls {
    if tls.insecure {
        check.require(
            tls.client.is_none() && tls.peer.is_none(),
            "spec.tls.insecure",
            "insecure: true means plaintext: remove tls.client and tls.peer, or set insecure to false",
        );
        return plan::Tls {
            client: None,
            peer: None,
            client_cert_auth: false,
        };
    }

    let default = || spec::TlsSide {
        client_cert_auth: true,
        ..spec::TlsSide::default()
    };
    let client = tls.client.clone().unwrap_or_else(default);
    let peer = tls.peer.clone().unwrap_or_else(default);

    plan::Tls {
        client_cert_auth: client.client_cert_auth,
        client: Some(tls_side(check, "spec.tls.client", &client)),
        peer: Some(tls_side(check, "spec.tls.peer", &peer)),
    }
}

fn tls_side(check: &mut Checker, path: &str, side: &spec::TlsSide) -> plan::TlsSide {
    let issuer = match (&side.self_signed, &side.cert_manager, &side.secret_ref) {
        (_, None, None) => plan::Issuer::SelfSigned,
        (None, Some(manager), None) => plan::Issuer::CertManager {
            name: manager.issuer_ref.name.clone(),
            kind: manager.issuer_ref.kind.clone(),
            group: manager.issuer_ref.group.clone(),
            ca: manager.ca_secret_ref.as_ref().map(|secret| secret.name.clone()),
        },
        (None, None, Some(secret)) => plan::Issuer::Secret {
            name: secret.name.clone(),
            clients: side.client_secret_ref.as_ref().map(|secret| secret.name.clone()),
        },
        _ => {
            check.reject(path, "set at most one of selfSigned, certManager and secretRef");
            plan::Issuer::SelfSigned
        }
    };
    if let Some(spec::CertManager { issuer_ref, .. }) = &side.cert_manager {
        check.require(
            issuer_ref.group != "cert-manager.io" || ["Issuer", "ClusterIssuer"].contains(&issuer_ref.kind.as_str()),
            &format!("{path}.certManager.issuerRef.kind"),
            "must be Issuer or ClusterIssuer: use one of them, or name the group of an external issuer",
        );
    }
    check.require(
        side.client_secret_ref.is_none() || side.secret_ref.is_some(),
        &format!("{path}.clientSecretRef"),
        "is valid only with secretRef: remove it, or name the members' own certificate as well",
    );

    let mut span = |field: &str, value: &Duration| check.duration(&format!("{path}.rotation.{field}"), value);
    let rotation = &side.rotation;
    let validity = span("validity", &rotation.validity);
    let renew_before = span("renewBefore", &rotation.renew_before);
    let ca_validity = span("caValidity", &rotation.ca_validity);
    let ca_renew_before = span("caRenewBefore", &rotation.ca_renew_before);
    check.require(
        renew_before < validity,
        &format!("{path}.rotation.renewBefore"),
        "must be shorter than rotation.validity",
    );
    check.require(
        ca_renew_before < ca_validity,
        &format!("{path}.rotation.caRenewBefore"),
        "must be shorter than rotation.caValidity",
    );
    check.require(
        validity >= std::time::Duration::from_secs(60) && ca_validity >= validity,
        &format!("{path}.rotation.validity"),
        "must be at least 1m and no longer than rotation.caValidity",
    );

    plan::TlsSide {
        issuer,
        validity,
        renew_before,
        ca_validity,
        ca_renew_before,
        // The conversion of `spec.bootstrap.adopt` sets these two fields if it takes over a CA.
        first_ca: None,
        rotates_first_ca: false,
    }
}
