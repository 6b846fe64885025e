//! Lease commands.

use std::time::Duration;

use proto::etcdserverpb as pb;
use tokio::time::Instant;

use super::client::{CallError, Client, Policy};
use super::print::{self, Format, Printer};
use super::{BAD_CONNECTION, ERROR, Exit, Session};
use crate::gotext::parse_int;

/// Time for the first answer about a lease, whose TTL is not known yet.
const FIRST_ANSWER: Duration = Duration::from_secs(5);

const NOT_FOUND: &str = "etcdserver: requested lease not found";

fn id_of(text: &str) -> Result<i64, Exit> {
    parse_int(text, 16).map_err(|reason| Exit::arguments(format!("bad lease ID arg ({reason}), expecting ID in Hex")))
}

/// Runs a `lease` subcommand. As in etcdctl, only `grant` and `revoke` use `--command-timeout`, and a failed
/// `timetolive` or `list` call always exits with `BAD_CONNECTION`.
pub(super) async fn lease(run: &mut Session, command: &str) -> Result<(), Exit> {
    let has_one_argument = run.call.arguments.len() == 1;
    let argument = run.call.argument(0);

    match command {
        "grant" => {
            if !has_one_argument {
                return Err(Exit::arguments("lease grant command needs TTL argument"));
            }
            let ttl = parse_int(&argument, 10).map_err(|reason| Exit::arguments(format!("bad TTL ({reason})")))?;

            let (client, printer) = run.client().await?;
            let request = pb::LeaseGrantRequest { ttl, id: 0 };
            let method = "/etcdserverpb.Lease/LeaseGrant";

            // etcd's client retries grants and revocations, although they are writes.
            let response = client.call(method, Policy::Repeatable, &request, run.deadline()).await;
            let response =
                response.map_err(|failure| Exit::new(ERROR, format!("failed to grant lease ({failure})")))?;
            printer.print(&print::Grant(response))
        }
        "revoke" => {
            if !has_one_argument {
                return Err(Exit::arguments("lease revoke command needs 1 argument"));
            }
            let id = id_of(&argument)?;

            let (client, printer) = run.client().await?;
            let request = pb::LeaseRevokeRequest { id };
            let method = "/etcdserverpb.Lease/LeaseRevoke";
            let response = client.call(method, Policy::Repeatable, &request, run.deadline()).await;
            let response =
                response.map_err(|failure| Exit::new(ERROR, format!("failed to revoke lease ({failure})")))?;
            printer.print(&print::Revoke(id, response))
        }
        "timetolive" => {
            if !has_one_argument {
                return Err(Exit::arguments("lease timetolive command needs lease ID as argument"));
            }

            let (client, printer) = run.client().await?;
            let keys = run.call.bool("keys");
            let request = pb::LeaseTimeToLiveRequest {
                id: id_of(&argument)?,
                keys,
            };
            let method = "/etcdserverpb.Lease/LeaseTimeToLive";
            let response = client.call(method, Policy::Repeatable, &request, None).await;
            let response = response.map_err(|failure| Exit::new(BAD_CONNECTION, failure))?;
            printer.print(&print::TimeToLive(response, keys))
        }
        "list" => {
            let (client, printer) = run.client().await?;
            let method = "/etcdserverpb.Lease/LeaseLeases";
            let request = pb::LeaseLeasesRequest {};
            let response = client.call(method, Policy::Repeatable, &request, None).await;
            let response = response.map_err(|failure| Exit::new(BAD_CONNECTION, failure))?;
            printer.print(&print::Leases(response))
        }
        _ => {
            if !has_one_argument {
                return Err(Exit::arguments("lease keep-alive command needs lease ID as argument"));
            }
            let id = id_of(&argument)?;

            let (client, printer) = run.client().await?;
            let once = run.call.bool("once");
            keep_alive(&client, printer, id, once).await
        }
    }
}

async fn keep_alive(client: &Client, printer: Printer, id: i64, once: bool) -> Result<(), Exit> {
    let bad = |failure: CallError| Exit::new(BAD_CONNECTION, failure);
    let mut renewal = Renewal::new(client, id, Instant::now() + FIRST_ANSWER);
    while let Some(response) = renewal.next().await.map_err(bad)? {
        printer.print(&print::KeepAlive(response))?;
        if once {
            return Ok(());
        }
        renewal.pause().await;
    }
    if once {
        return Err(Exit::new(BAD_CONNECTION, NOT_FOUND));
    }
    if printer.format == Format::Simple {
        crate::write_out(format!("lease {id:016x} expired or revoked.\n"));
    }
    Ok(())
}

/// Renews a lease until it has expired. A lease whose TTL has passed without a response counts as expired, because
/// another client may already hold what the lease protects.
pub(super) struct Renewal {
    client: Client,
    id: i64,
    ttl: Duration,
    expires: Instant,
}

impl Renewal {
    pub fn new(client: &Client, id: i64, expires: Instant) -> Renewal {
        Renewal {
            client: client.clone(),
            id,
            ttl: Duration::ZERO,
            expires,
        }
    }

    /// Renews the lease once, at any endpoint that responds. `None`: it has expired.
    ///
    /// # Errors
    /// The error returned by the server, unless it can be retried.
    pub async fn next(&mut self) -> Result<Option<pb::LeaseKeepAliveResponse>, CallError> {
        loop {
            let sent = Instant::now();
            let asked = async {
                let (_requests, mut responses) = self.client.lease_keep_alive(self.id).await?;
                responses.next().await
            };
            match tokio::time::timeout_at(self.expires, asked).await {
                Err(_) => return Ok(None),
                Ok(Ok(Some(response))) if response.ttl <= 0 => return Ok(None),
                Ok(Ok(Some(response))) => {
                    self.ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    self.expires = sent + self.ttl;
                    return Ok(Some(response));
                }
                Ok(Ok(None)) => {}
                Ok(Err(failure)) => {
                    let again = matches!(failure.code(), Some(tonic::Code::Unavailable | tonic::Code::Internal));
                    if !again {
                        return Err(failure);
                    }
                }
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Waits for a third of the TTL, like etcd's client, but limits the rate for short TTLs.
    pub async fn pause(&self) {
        tokio::time::sleep((self.ttl / 3).max(Duration::from_millis(300))).await;
    }
}
