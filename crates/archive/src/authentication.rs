//! Enables authentication in a database on which no member runs, as `etcdctl auth enable` would.

use crate::Error;
use crate::database::{AUTH, AUTH_ENABLED, Snapshot, USERS};
use bolt::{Db, Options};
use disk::RealDisk;
use planner::access::ROOT;
use prost::Message;
use proto::authpb::{User, UserAddOptions};
use std::path::Path;

const AUTH_REVISION: &[u8] = b"authRevision";

/// Makes `root` an administrator whose password has this bcrypt hash, and enables authentication. The other users stay.
/// A database that has authentication enabled is not changed.
pub fn enable(database: &Path, root_hash: &str) -> Result<(), Error> {
    if Snapshot::open(database)?.users()?.is_some() {
        return Ok(());
    }

    let options = Options {
        growth_bytes: 0,
        ..Options::default()
    };
    let db = Db::open(RealDisk, database, options)?;
    let mut write = db.write()?;
    for bucket in [AUTH, USERS] {
        write.create_bucket(bucket)?;
    }
    let get = |bucket, key| Ok::<_, Error>(write.bucket(bucket)?.map(|found| found.get(key)).transpose()?.flatten());
    let (stored, revision) = (get(USERS, ROOT.as_bytes())?, get(AUTH, AUTH_REVISION)?);

    let malformed = |error| Error::Malformed(format!("the user root: {error}"));
    let mut roles = User::decode(stored.unwrap_or_default()).map_err(malformed)?.roles;
    // etcd finds a role by a binary search.
    if let Err(position) = roles.binary_search_by(|role| role.as_str().cmp(ROOT)) {
        roles.insert(position, ROOT.to_owned());
    }
    let root = User {
        name: ROOT.into(),
        password: root_hash.to_owned().into(),
        roles,
        options: Some(UserAddOptions { no_password: false }),
    };

    // The revision of a new database is 1.
    let revision = revision.and_then(|bytes| bytes[..].try_into().ok());
    let revision = revision.map_or(1, u64::from_be_bytes).saturating_add(1);
    write.put(USERS, ROOT.as_bytes(), &root.encode_to_vec())?;
    write.put(AUTH, AUTH_REVISION, &revision.to_be_bytes())?;
    write.put(AUTH, AUTH_ENABLED, &[1])?;
    write.commit()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_database_without_authentication_gets_the_password() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        crate::database::write_empty(&path).unwrap();

        enable(&path, "first").unwrap();
        enable(&path, "second").unwrap();

        let users = Snapshot::open(&path).unwrap().users().unwrap().unwrap();
        assert_eq!(users.len(), 1);
        assert_eq!(
            (&users[0].password[..], &users[0].roles[..]),
            (&b"first"[..], &[ROOT.to_owned()][..])
        );
    }
}
