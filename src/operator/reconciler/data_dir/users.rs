//! Gives restored or recovered data the users of the spec before a member serves it. Otherwise, removed clients and
//! replaced passwords would work again until the operator had changed them.

use super::Error;
use crate::etcd_client::login::Password;
use crate::operator::reconciler::passwords::StoredLogin;
use crate::planner::ClusterSpec;
use crate::planner::access::{Client, ROOT, User};
use crate::system::environment::{Environment, SystemEnvironment};
use archive::authentication::{self, Desired};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// etcd's default.
const BCRYPT_COST: u32 = 10;

#[derive(Debug, Clone)]
pub struct Users {
    pub clients: Vec<User>,
    pub with_certificates: bool,
    /// The directory with the operator's login, which may not exist. It is read last, because a restore can take hours.
    pub login: PathBuf,
}

impl Users {
    /// `None` unless the cluster demands authentication.
    pub fn of(spec: &ClusterSpec, login: PathBuf) -> Option<Users> {
        (spec.auth == Some(true)).then(|| Users {
            clients: spec.clients.iter().map(Client::user).collect(),
            with_certificates: spec.issues_client_certificates(),
            login,
        })
    }

    /// Changes the database in the data directory `data`. Nobody has a token for data that `is_empty`.
    pub(super) fn apply(&self, data: &Path, is_empty: bool) -> Result<(), Error> {
        let stored = StoredLogin::from_directory(&self.login);
        let root = stored
            .as_ref()
            .and_then(|stored| stored.login.passwords.first().cloned());
        let keeps_root_password = root.is_none();

        let with_password = self.clients.iter().filter(|client| client.has_password);
        let clients = with_password.map(|client| {
            let known = stored.as_ref().and_then(|stored| stored.record.password(&client.name));
            (client.name.as_str(), known)
        });
        let mut hashes = BTreeMap::new();
        for (user, password) in clients.chain([(ROOT, root)]) {
            // Nobody can log in with a random password. The operator sets the right one once it is known.
            let password = password.unwrap_or_else(Password::random);
            hashes.insert(user.to_owned(), bcrypt::hash(password.expose(), BCRYPT_COST)?);
        }

        let desired = Desired {
            clients: self.clients.clone(),
            with_certificates: self.with_certificates,
            hashes,
            keeps_root_password,
            // Users change less often than every millisecond, so this exceeds the revision of every earlier token.
            revision_min: if is_empty { 0 } else { SystemEnvironment.timestamp().0 },
        };
        authentication::apply(&data.join("member/snap/db"), &desired).map_err(Error::Authentication)
    }
}
