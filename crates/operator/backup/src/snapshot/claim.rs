//! Lets a backup on a volume remove what a killed attempt has left there.
//!
//! A file without a manifest may belong to a user or to another tool, so its name proves nothing. An attempt therefore
//! first writes a claim: a small file with a name that is unique to the backup, which contains the key that it will use.
//!
//! Invariant: only a key that is not in use is claimed, and only a claimed key without a manifest is deleted.

use std::path::Path;
use std::time::Duration;

use crate::storage::directory;
use crate::{Error, Store};

pub(super) struct Claim<'a> {
    store: &'a Store,
    key: String,
}

impl<'a> Claim<'a> {
    /// `keys` are those that the artifact may get. `None` if there is only one, which needs no claim.
    pub fn of(store: &'a Store, keys: &[String]) -> Option<Claim<'a>> {
        let [_, .., unique] = keys else { return None };
        let key = format!("{unique}.claim");
        Some(Claim { store, key })
    }

    /// Deletes the files of an earlier attempt, and claims the first unused one of the keys without a manifest.
    /// `scratch` is the path of a temporary file.
    pub async fn renew(&self, free: &[&String], scratch: &Path, limit: Duration) -> Result<(), Error> {
        let claimed = self.store.get_small(&self.key).await?;
        if let Some(key) = free.iter().find(|key| Some(key.as_bytes()) == claimed.as_deref()) {
            let directory = key.rfind('/').map_or("", |end| &key[..=end]);
            let files = self.store.list(directory).await?;
            for file in files
                .iter()
                .filter(|file| file == key || directory::is_partial_of(file, key))
            {
                self.store.delete(file).await?;
            }
        }
        self.store.delete(&self.key).await?;

        for key in free {
            if self.store.get(key).await?.is_none() {
                tokio::fs::write(scratch, key)
                    .await
                    .map_err(Error::unwritable(scratch))?;
                return Ok(self.store.put_file(&self.key, scratch, limit).await?);
            }
        }
        Ok(())
    }

    /// Call it once the artifact has its manifest, or is deleted.
    pub async fn release(&self) {
        if let Err(error) = self.store.delete(&self.key).await {
            tracing::warn!(%error, "cannot delete the claim of a backup");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_files_of_an_earlier_attempt_are_deleted() {
        let (root, spool) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = Store::Directory(root.path().to_owned());
        let keys = ["one.db.zst", "one-uid.db.zst"].map(str::to_owned);
        let claim = Claim::of(&store, &keys).unwrap();
        // Each attempt is killed after it has written these files.
        let attempt = async |written: &[&str]| {
            let scratch = spool.path().join("claim");
            claim
                .renew(&keys.each_ref(), &scratch, Duration::from_secs(60))
                .await
                .unwrap();
            let mut left = store.list("").await.unwrap();
            left.retain(|file| !file.ends_with(".claim"));
            for file in written {
                std::fs::write(root.path().join(file), "").unwrap();
            }
            left
        };
        attempt(&["one.db.zst", "one.db.0123456789abcdef.partial"]).await;
        assert!(attempt(&[]).await.is_empty());
        claim.release().await;

        std::fs::write(root.path().join("one.db.zst"), "of a user").unwrap();
        attempt(&["one-uid.db.zst"]).await;
        assert_eq!(attempt(&[]).await, ["one.db.zst"]);
    }
}
