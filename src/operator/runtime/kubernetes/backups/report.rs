//! Queries the pod of a recorder, which has no access to the API server.

use crate::backup::continuous::report::REPORT_PORT;
use crate::backup::continuous::report::{Known, NoReport, Report};
use crate::etcd_client::api::Dialer;
use crate::system::{clock, http_client};
use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
const BYTES_MAX: usize = 1 << 20;

/// `uid` is that of the policy. The recorder responds only to those who can read it.
pub(super) async fn query(dialer: &dyn Dialer, pod: &Pod, uid: &str, known: &Known) -> Result<Report, NoReport> {
    let address = pod.status.as_ref().and_then(|status| status.pod_ip.as_deref());
    let address = address.ok_or(NoReport::Starting)?;
    let address = if address.contains(':') {
        format!("[{address}]")
    } else {
        address.to_owned()
    };
    let result = clock::timeout(TIMEOUT, exchange(dialer, &address, uid, known)).await;
    result
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(|error| NoReport::NoResponse {
            pod: pod.name_any(),
            error,
        })
}

async fn exchange(dialer: &dyn Dialer, address: &str, uid: &str, known: &Known) -> anyhow::Result<Report> {
    let stream = dialer.open(address, REPORT_PORT.into()).await?;
    let request = http::Request::post(format!("/report/{uid}"))
        .header("host", format!("{address}:{REPORT_PORT}"))
        .body(Bytes::from(serde_json::to_vec(known)?))?;
    let response = http_client::send(stream, request, BYTES_MAX).await?;
    anyhow::ensure!(response.status().is_success(), "{}", response.status());
    Ok(serde_json::from_slice(response.body())?)
}
