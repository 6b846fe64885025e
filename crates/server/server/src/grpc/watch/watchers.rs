//! The watchers of one stream, within the permissions and limits of its client.
//!
//! Invariants:
//! - A client receives no event that was written after it lost the permission to read the key.
//! - Watchers outlive the expiry of their token, but not the password for which it was issued.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disk::RealDisk;
use proto::etcdserverpb::WatchCreateRequest;
use replica::state_machine::mvcc::{Delivery, Notify, StreamOptions, WatchStream};
use replica::state_machine::{AuthInfo, Error as Refusal};

use crate::auth::Caller;
use crate::clients::ClientName;
use crate::clients::account::{ClientAccount, WatcherCount};
use crate::clients::demand::Demand;
use crate::error::{Error, Limit};
use crate::grpc::Api;
use crate::metadata::Metadata;

pub(in crate::grpc) struct ClientWatchers {
    pub api: Api,
    metadata: Metadata,
    pub stream: WatchStream<RealDisk>,
    notifier: Arc<Notifier>,
    /// Who has created the watchers.
    caller: Caller,
    /// The hash of the caller's password at a time when the token was valid.
    password: Option<Bytes>,
    client: ClientName,
    /// The auth revision at which all watchers were permitted; `None` without authentication.
    checked_at: Option<u64>,
    /// `None` if the client has no limits.
    count: Option<WatcherCount>,
    /// The generation of the limits that `count` was made for.
    limits_generation: u64,
}

#[derive(Debug, Default)]
struct Notifier(tokio::sync::Notify);

impl Notify for Notifier {
    fn notify(&self) {
        self.0.notify_one();
    }
}

/// The text with which a watcher is rejected or cancelled.
pub(super) fn reason(error: &Error) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}

impl ClientWatchers {
    pub fn open(api: &Api, metadata: Metadata, options: StreamOptions) -> ClientWatchers {
        let (member, notifier) = (&api.member, Arc::new(Notifier::default()));
        ClientWatchers {
            api: api.clone(),
            metadata,
            stream: member.watches.open(options, notifier.clone(), member.uptime()),
            notifier,
            caller: Caller::AuthDisabled,
            password: None,
            client: api.client.clone(),
            checked_at: member.auth.table.enforced_revision(),
            count: None,
            limits_generation: 0,
        }
    }

    fn identify(&self) -> Caller {
        let member = &self.api.member;
        member
            .auth
            .caller_without_wait(&self.api.credentials(&self.metadata), member.uptime())
    }

    fn set_caller(&mut self, caller: Caller) {
        if let Caller::User(info) = &caller {
            // A change that came before this call is not missed: `next` checks the permissions before it waits.
            self.stream.set_user(&info.username);
        }
        (self.client, self.caller) = (self.api.client(&caller), caller);
        // The caller was identified after the last check. A later change may have ended the token already.
        let current = self.current_password();
        self.password = current.and_then(|(hash, revision)| (Some(revision) == self.checked_at).then_some(hash));
        self.update_count();
    }

    /// The hash of the password of a caller who has a token, and the auth revision.
    fn current_password(&self) -> Option<(Bytes, u64)> {
        let (Caller::User(info), Some(_)) = (&self.caller, &self.metadata.token) else {
            return None;
        };
        let (user, revision) = self.api.member.auth.table.user(&info.username);
        Some((user?.password, revision))
    }

    /// Whether the password has changed, and the token is no longer valid. A member that was behind learns only now of
    /// the password for which the token was issued.
    fn has_login_ended(&mut self) -> bool {
        let Some((hash, _)) = self.current_password() else {
            return false;
        };
        if self.password.as_ref() != Some(&hash) && matches!(self.identify(), Caller::InvalidToken) {
            return true;
        }
        self.password = Some(hash);
        false
    }

    /// Creates a watcher. One that reads history may have to wait for the read limit.
    pub async fn create(&mut self, request: &WatchCreateRequest) -> Result<(), Error> {
        self.check_permissions()?;
        let caller = self.identify();
        let origin = self.api.origin(&caller);
        // The hub rejects a negative revision with an error that takes precedence.
        if request.start_revision >= 0
            && let Err(error) = self.admit(caller, request).await
        {
            origin.inspect(|origin| origin.watch_rejected(&request.key, &request.range_end, &error));
            return Err(error);
        }

        origin.inspect(|origin| origin.read("Watch", &request.key, &request.range_end));
        self.stream.create(request);
        self.update_count();
        Ok(())
    }

    async fn admit(&mut self, caller: Caller, request: &WatchCreateRequest) -> Result<(), Error> {
        self.check_read(&caller, request)?;
        self.set_caller(caller);
        self.wait_for_limits(Demand::Watcher(request)).await?;
        self.check_watcher_limit()
    }

    fn check_read(&self, caller: &Caller, request: &WatchCreateRequest) -> Result<(), Error> {
        // An empty key means the smallest key.
        let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
        let table = &self.api.member.auth.table;
        Ok(table.check_read(&caller.info()?, key, &request.range_end)?)
    }

    async fn wait_for_limits(&self, demand: Demand<'_>) -> Result<(), Error> {
        if let Some(account) = self.account()
            && account.try_admit(self.api.member.store(), demand).is_none()
        {
            self.api.admit(&self.caller, demand, Duration::MAX).await?;
        }
        Ok(())
    }

    fn check_watcher_limit(&self) -> Result<(), Error> {
        if self.account().is_none_or(|account| account.has_room_for_watcher()) {
            return Ok(());
        }
        let metrics = &self.api.member.metrics;
        metrics.limited_requests.with(&[Limit::Watchers.name()]).inc();
        Err(Error::Limited(Limit::Watchers))
    }

    pub fn has_limits(&self) -> bool {
        self.count.is_some()
    }

    fn account(&self) -> Option<&Arc<ClientAccount>> {
        self.count.as_ref().map(WatcherCount::account)
    }

    pub fn cancel(&mut self, watch_id: i64) {
        self.stream.cancel(watch_id);
        self.update_count();
    }

    fn update_count(&mut self) {
        let limits = &self.api.member.clients.limits;
        self.limits_generation = limits.generation();
        let account = limits.of(self.client.as_str());
        self.count = account.map(|account| account.count_watchers(self.stream.watchers()));
    }

    /// The next delivery. This is cancel safe.
    ///
    /// # Errors
    /// `invalid auth token`, which ends the stream. Its client has to log in again.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        loop {
            // The delivery must be queued before the check, or it could be newer than a revocation.
            let is_ready = self.stream.queued() > 0;
            if self.check_permissions()? {
                continue;
            }
            if is_ready && let Some(delivery) = self.stream.pop() {
                if matches!(delivery, Delivery::Compacted { .. }) {
                    self.update_count();
                }
                return Ok(delivery);
            }
            self.notifier.0.notified().await;
        }
    }

    /// Waits until the client may receive events of this size.
    pub async fn pace(&mut self, bytes: usize) -> Result<(), Error> {
        if self.limits_generation != self.api.member.clients.limits.generation() {
            self.update_count();
        }
        self.wait_for_limits(Demand::Events(bytes as u64)).await
    }

    /// Cancels the watchers that are no longer permitted. Returns whether users or roles have changed.
    fn check_permissions(&mut self) -> Result<bool, Error> {
        let revision = self.api.member.auth.table.enforced_revision();
        if self.checked_at == revision {
            return Ok(false);
        }
        if self.has_login_ended() {
            return Err(Error::Refused(Refusal::InvalidAuthToken));
        }
        self.checked_at = revision;

        if !matches!(self.caller, Caller::User(_)) {
            // Authentication was enabled after the watchers were created. A certificate may name their user.
            self.set_caller(self.identify());
        }

        // The current permissions decide, however old the login is.
        let user = AuthInfo {
            revision: u64::MAX,
            ..self.caller.info().unwrap_or_default()
        };
        let (origin, error) = (self.api.origin(&self.caller), Error::Refused(Refusal::PermissionDenied));
        self.stream.revoke(|key, range_end| {
            self.api.member.auth.table.check_read(&user, key, range_end).err()?;
            origin
                .as_ref()
                .inspect(|origin| origin.watch_rejected(key, range_end, &error));
            Some(reason(&error))
        });
        self.update_count();
        Ok(true)
    }
}
