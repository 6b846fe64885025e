//! Gives a database on which no member runs the users of the spec, and enables authentication.
//!
//! Invariants:
//! - One transaction makes all changes, so a crash leaves either the old users or the new ones.
//! - The database must have its whole log applied. A member rejects entries from before a change of the users.

use crate::Error;
use crate::database::{AUTH, AUTH_ENABLED, USERS};
use bolt::{Db, Options};
use bytes::Bytes;
use disk::RealDisk;
use planner::access::{self, Access, AccessChange, AccessState, PasswordState, ROOT};
use prost::Message;
use proto::authpb::{Permission, Role, User, UserAddOptions, permission};
use std::collections::BTreeMap;
use std::path::Path;

const ROLES: &[u8] = b"authRoles";
const AUTH_REVISION: &[u8] = b"authRevision";

/// The users that a database must have. Those that the operator has not made stay.
#[derive(Debug, Default)]
pub struct Desired {
    pub clients: Vec<access::User>,
    /// Clients are identified by their certificates too.
    pub with_certificates: bool,
    /// The bcrypt hashes of root, and of each client that has a password.
    pub hashes: BTreeMap<String, String>,
    /// Root keeps its password if the database has authentication enabled.
    pub keeps_root_password: bool,
    /// The auth revision rises to at least this. Members accept every signed token whose revision is not below their
    /// own, and the tokens of a withdrawn password have a higher one than older data.
    pub revision_min: u64,
}

#[derive(Clone, Default)]
struct Store {
    users: BTreeMap<Bytes, User>,
    roles: BTreeMap<Bytes, Role>,
}

/// Makes the changes of [`access::changes`].
pub fn apply(database: &Path, desired: &Desired) -> Result<(), Error> {
    let options = Options {
        growth_bytes: 0,
        ..Options::default()
    };
    let db = Db::open(RealDisk, database, options)?;
    let before = Store {
        users: read_bucket(&db, USERS)?,
        roles: read_bucket(&db, ROLES)?,
    };
    let mut write = db.write()?;
    for bucket in [AUTH, USERS, ROLES] {
        write.create_bucket(bucket)?;
    }
    let get = |key| Ok::<_, Error>(write.bucket(AUTH)?.map(|found| found.get(key)).transpose()?.flatten());
    let was_enabled = get(AUTH_ENABLED)?.is_some_and(|enabled| enabled[..] == [1]);
    let revision = get(AUTH_REVISION)?.and_then(|bytes| bytes[..].try_into().ok());

    let mut after = before.clone();
    let mut state = before.state(desired);
    if was_enabled && desired.keeps_root_password {
        state.passwords.remove(ROOT);
    }
    for change in access::changes(&desired.clients, desired.with_certificates, &state) {
        after.change(change, desired);
    }

    for (bucket, key, record) in
        differences(USERS, &before.users, &after.users).chain(differences(ROLES, &before.roles, &after.roles))
    {
        match record {
            Some(record) => write.put(bucket, key, &record)?,
            None => write.delete(bucket, key)?,
        }
    }
    // The revision of a new database is 1.
    let revision = revision.map_or(1, u64::from_be_bytes).saturating_add(1);
    write.put(AUTH, AUTH_REVISION, &revision.max(desired.revision_min).to_be_bytes())?;
    write.put(AUTH, AUTH_ENABLED, &[1])?;
    Ok(write.commit()?)
}

fn read_bucket<T: Message + Default>(db: &Db<RealDisk>, name: &[u8]) -> Result<BTreeMap<Bytes, T>, Error> {
    let (read, mut records) = (db.read()?, BTreeMap::new());
    let Some(bucket) = read.bucket(name)? else {
        return Ok(records);
    };
    let mut cursor = bucket.cursor();
    let mut next = cursor.first()?;
    while let Some((key, record)) = next {
        let malformed = |error| Error::Malformed(format!("the user or role {}: {error}", text(&key)));
        records.insert(key.clone(), T::decode(record).map_err(malformed)?);
        next = cursor.next()?;
    }
    Ok(records)
}

/// The records to write into a bucket. `None` deletes one.
fn differences<'a, T: Message + PartialEq>(
    bucket: &'static [u8],
    before: &'a BTreeMap<Bytes, T>,
    after: &'a BTreeMap<Bytes, T>,
) -> impl Iterator<Item = (&'static [u8], &'a Bytes, Option<Vec<u8>>)> {
    let deleted = before.keys().filter(|key| !after.contains_key(*key));
    let written = after.iter().filter(|(key, record)| before.get(*key) != Some(record));
    let written = written.map(move |(key, record)| (bucket, key, Some(record.encode_to_vec())));
    deleted.map(move |key| (bucket, key, None)).chain(written)
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

impl Store {
    /// Every password counts as outdated, because to compare one takes as long as to hash it.
    fn state(&self, desired: &Desired) -> AccessState {
        let permission = |stored: &Permission| access::Permission {
            access: match stored.perm_type() {
                permission::Type::Read => Access::Read,
                permission::Type::Write => Access::Write,
                permission::Type::Readwrite => Access::ReadWrite,
            },
            key: stored.key.to_vec(),
            range_end: stored.range_end.to_vec(),
        };
        let role = |(name, role): (&Bytes, &Role)| (text(name), role.key_permission.iter().map(permission).collect());
        let user = |(name, user): (&Bytes, &User)| (text(name), user.roles.clone());
        let outdated = |name: &String| (name.clone(), PasswordState::Outdated);
        AccessState {
            users: self.users.iter().map(user).collect(),
            roles: self.roles.iter().map(role).collect(),
            passwords: desired.hashes.keys().map(outdated).collect(),
        }
    }

    fn user(&mut self, name: &str) -> &mut User {
        let name = Bytes::from(name.to_owned());
        self.users.entry(name.clone()).or_insert_with(|| User {
            name,
            ..User::default()
        })
    }

    fn role(&mut self, name: String) -> &mut Role {
        let name = Bytes::from(name);
        self.roles.entry(name.clone()).or_insert_with(|| Role {
            name,
            ..Role::default()
        })
    }

    /// etcd finds roles and permissions by a binary search, so both stay sorted.
    fn change(&mut self, change: AccessChange, desired: &Desired) {
        let has_other_keys = |stored: &Permission, permission: &access::Permission| {
            stored.key != permission.key || stored.range_end != permission.range_end
        };
        match change {
            AccessChange::AddRole(role) => {
                self.role(role);
            }
            AccessChange::Grant { role, permission } => {
                let granted = &mut self.role(role).key_permission;
                granted.retain(|stored| has_other_keys(stored, &permission));
                granted.push(stored_permission(permission));
                granted.sort_by(|a, b| a.key.cmp(&b.key));
            }
            AccessChange::Revoke { role, permission } => {
                let granted = &mut self.role(role).key_permission;
                granted.retain(|stored| has_other_keys(stored, &permission));
            }
            AccessChange::AddUser(name) | AccessChange::SetPassword(name) => {
                let (hash, user) = (desired.hashes.get(&name), self.user(&name));
                user.password = hash.cloned().unwrap_or_default().into();
                user.options = Some(UserAddOptions {
                    no_password: hash.is_none(),
                });
            }
            AccessChange::GrantRole { user, role } => {
                let roles = &mut self.user(&user).roles;
                roles.push(role);
                roles.sort();
            }
            AccessChange::RevokeRole { user, role } => self.user(&user).roles.retain(|other| *other != role),
            AccessChange::DeleteUser(user) => {
                self.users.remove(user.as_bytes());
            }
            AccessChange::DeleteRole(role) => {
                self.roles.remove(role.as_bytes());
                for user in self.users.values_mut() {
                    user.roles.retain(|other| *other != role);
                }
            }
            // The caller enables authentication.
            AccessChange::Enable | AccessChange::Disable => {}
        }
    }
}

fn stored_permission(permission: access::Permission) -> Permission {
    let kind = match permission.access {
        Access::Read => permission::Type::Read,
        Access::Write => permission::Type::Write,
        Access::ReadWrite => permission::Type::Readwrite,
    };
    Permission {
        perm_type: kind.into(),
        key: permission.key.into(),
        range_end: permission.range_end.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(name: &str, prefix: &str, has_password: bool) -> access::User {
        let (key, range_end) = access::prefix_range(prefix.as_bytes());
        let access = Access::ReadWrite;
        access::User {
            name: name.to_owned(),
            permissions: vec![access::Permission { access, key, range_end }],
            has_password,
            is_administrator: false,
        }
    }

    fn desired(clients: &[access::User], hash: &str) -> Desired {
        let with_password = clients.iter().filter(|client| client.has_password);
        let users = with_password.map(|client| client.name.as_str()).chain([ROOT]);
        Desired {
            clients: clients.to_vec(),
            hashes: users.map(|user| (user.to_owned(), hash.to_owned())).collect(),
            ..Desired::default()
        }
    }

    /// Each user with its hash and its roles, and each role with its keys.
    fn content(path: &Path) -> Vec<String> {
        let db = Db::open(RealDisk, path, Options::default()).unwrap();
        let users = read_bucket::<User>(&db, USERS).unwrap().into_values();
        let roles = read_bucket::<Role>(&db, ROLES).unwrap().into_values();
        let keys = |role: &Role| String::from_iter(role.key_permission.iter().map(|one| text(&one.key)));
        let users = users.map(|user| format!("{}={} {}", text(&user.name), text(&user.password), user.roles.join(",")));
        users
            .chain(roles.map(|role| format!("{}({})", text(&role.name), keys(&role))))
            .collect()
    }

    #[test]
    fn withdrawn_access_ends_and_foreign_users_stay() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        crate::database::write_empty(&path).unwrap();
        let clients = ["gone", "moved", "certified"].map(|name| client(name, "/old/", true));
        apply(&path, &desired(&clients, "leaked")).unwrap();
        {
            let db = Db::open(RealDisk, &path, Options::default()).unwrap();
            let (mut write, mut store) = (db.write().unwrap(), Store::default());
            let tenant = store.user("tenant");
            tenant.password = "own".into();
            write.put(USERS, b"tenant", &tenant.encode_to_vec()).unwrap();
            write.commit().unwrap();
        }

        let clients = [client("moved", "/new/", true), client("certified", "/old/", false)];
        apply(&path, &desired(&clients, "new")).unwrap();
        let expected = [
            "certified= quorate:certified",
            "moved=new quorate-password,quorate:moved",
            "root=new root",
            "tenant=own ",
            "quorate-password()",
            "quorate:certified(/old/)",
            "quorate:moved(/new/)",
        ];
        assert_eq!(content(&path), expected);

        let without_login = Desired {
            keeps_root_password: true,
            ..desired(&[], "random")
        };
        apply(&path, &without_login).unwrap();
        assert_eq!(content(&path), ["root=new root", "tenant=own "]);
    }
}
