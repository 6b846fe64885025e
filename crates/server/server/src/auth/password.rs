//! Password hashing: passwords are hashed before they are proposed, and verified by the member that receives the login.
//!
//! Invariants:
//! - Hashing is slow by design. It never runs on the async threads, and at most `parallelism()` hashes run at a time,
//!   so a flood of logins cannot starve other requests.
//! - Users take turns: each has at most one login in the queue for a CPU.
//! - Hashes are bcrypt's `$2a$`, as written by Go, so etcd and this server can verify each other's.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bcrypt::Version;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::Error;

/// The range and default of the bcrypt cost (golang.org/x/crypto/bcrypt).
const COST_MIN: u64 = 4;
const COST_MAX: u64 = 31;
const COST_DEFAULT: u32 = 10;
/// bcrypt ignores further bytes of a password.
const BYTES_MAX: usize = 72;

#[derive(Debug)]
pub struct Passwords {
    cost: u32,
    permits: Arc<Semaphore>,
    /// The queue of each user, by password hash.
    turns: Mutex<HashMap<Vec<u8>, Arc<tokio::sync::Mutex<()>>>>,
}

impl Passwords {
    /// `cost` is `--bcrypt-cost`; an invalid one is replaced by the default, as in etcd.
    pub fn new(cost: u64) -> Passwords {
        let cost = match u32::try_from(cost) {
            Ok(known) if (COST_MIN..=COST_MAX).contains(&cost) => known,
            _ => {
                tracing::warn!(
                    min_cost = COST_MIN,
                    max_cost = COST_MAX,
                    default_cost = COST_DEFAULT,
                    given_cost = cost,
                    "use default bcrypt cost instead of the invalid given cost"
                );
                COST_DEFAULT
            }
        };
        Passwords {
            cost,
            permits: Arc::new(Semaphore::new(crate::config::parallelism())),
            turns: Mutex::default(),
        }
    }

    /// Hashes a password of at most 72 bytes. The result is in base64, as in raft entries.
    pub async fn hash(&self, password: String) -> Result<String, Error> {
        if password.len() > BYTES_MAX {
            return Err(Error::Internal("bcrypt: password length exceeds 72 bytes".into()));
        }
        let cost = self.cost;
        self.run_blocking(Vec::new(), move || {
            let salt: [u8; 16] = rand::random();
            bcrypt::hash_with_salt(password, cost, salt)
                .map(|hash| STANDARD.encode(hash.format_for_version(Version::TwoA)))
                .map_err(|error| Error::Internal(format!("bcrypt: {error}")))
        })
        .await?
    }

    /// As [`Passwords::hash`], but keeps the `stored` hash if it is one of this password with the same cost. Scripts set
    /// passwords at each run, and a new hash would end the user's signed tokens and watches.
    pub async fn rehash(&self, password: String, stored: Vec<u8>) -> Result<String, Error> {
        let has_same_cost = stored.starts_with(format!("$2a${:02}$", self.cost).as_bytes());
        let (new, is_unchanged) = tokio::join!(self.hash(password.clone()), self.verify(password, stored.clone()));
        let new = new?;
        Ok(if is_unchanged? && has_same_cost {
            STANDARD.encode(stored)
        } else {
            new
        })
    }

    pub async fn verify(&self, password: String, hash: Vec<u8>) -> Result<bool, Error> {
        self.run_blocking(hash.clone(), move || {
            let hash = String::from_utf8(hash).unwrap_or_default();
            // No password matches a malformed hash.
            bcrypt::verify(password, &hash).unwrap_or(false)
        })
        .await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        user: Vec<u8>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let queue = {
            let mut turns = self.turns.lock();
            turns.retain(|_, queue| Arc::strong_count(queue) > 1);
            turns.entry(user).or_default().clone()
        };
        let turn = queue.lock().await;
        let permit = self.permits.clone().acquire_owned().await.map_err(|_| Error::Stopped)?;
        drop(turn);
        // The thread holds the permit: hashing continues if the client cancels the request.
        let result = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        result.await.map_err(|_| Error::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hashes_are_compatible_with_go() {
        let passwords = Passwords::new(4);
        let hash = STANDARD.decode(passwords.hash("secret".into()).await.unwrap()).unwrap();
        assert!(hash.starts_with(b"$2a$04$"), "{}", String::from_utf8_lossy(&hash));
        assert!(passwords.verify("secret".into(), hash.clone()).await.unwrap());
        assert!(!passwords.verify("Secret".into(), hash.clone()).await.unwrap());
        assert!(!passwords.verify(String::new(), hash).await.unwrap());
        assert!(!passwords.verify("secret".into(), b"no hash".to_vec()).await.unwrap());
        let empty = STANDARD.decode(passwords.hash(String::new()).await.unwrap()).unwrap();
        assert!(passwords.verify(String::new(), empty).await.unwrap());
        // A test vector of golang.org/x/crypto/bcrypt.
        let go_hash = b"$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga".to_vec();
        assert!(passwords.verify("allmine".into(), go_hash).await.unwrap());
        let error = passwords.hash("x".repeat(73)).await.unwrap_err();
        assert_eq!(error.to_string(), "bcrypt: password length exceeds 72 bytes");
    }

    #[tokio::test]
    async fn users_take_turns() {
        let passwords = Passwords {
            permits: Arc::new(Semaphore::new(0)),
            ..Passwords::new(4)
        };
        let (served, order) = std::sync::mpsc::channel();
        let logins = ["a", "a", "a", "b"].map(|user| {
            let served = served.clone();
            passwords.run_blocking(user.into(), move || served.send(user).unwrap())
        });
        tokio::join!(futures_util::future::join_all(logins), async {
            passwords.permits.add_permits(1)
        });
        assert_eq!(order.try_iter().collect::<String>(), "abaa");
    }

    #[test]
    fn replaces_invalid_cost() {
        for (given, used) in [(0, 10), (3, 10), (4, 4), (12, 12), (31, 31), (32, 10)] {
            assert_eq!(Passwords::new(given).cost, used, "{given}");
        }
    }
}
