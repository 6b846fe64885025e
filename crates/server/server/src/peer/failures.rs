//! Chooses among the URLs of a member. One that has failed comes last, because a dead URL can take all the time that a
//! caller has.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

/// More than the URLs of any cluster.
const URLS_MAX: usize = 256;

/// The URLs that have failed, the most recent one last. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Failures(Arc<Mutex<VecDeque<String>>>);

/// Counts as a failure when it is dropped, so also if the caller gives up.
struct Attempt<'a> {
    failures: &'a Failures,
    url: Option<&'a str>,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(url) = self.url else { return };
        let mut failed = self.failures.0.lock();
        failed.retain(|other| other != url);
        failed.push_back(url.to_owned());
        if failed.len() > URLS_MAX {
            failed.pop_front();
        }
    }
}

impl Failures {
    /// Returns the result of the first URL for which the call succeeds.
    pub async fn try_each<'a, T, F>(&self, urls: &'a [String], call: impl Fn(&'a str) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut urls: Vec<&String> = urls.iter().collect();
        urls.sort_by_cached_key(|url| self.0.lock().iter().position(|failed| failed == *url));
        let (first, others) = urls
            .split_first()
            .ok_or_else(|| io::Error::other("the peer has no URLs"))?;
        let mut attempt = Attempt {
            failures: self,
            url: Some(first),
        };
        let mut result = call(first).await;
        attempt.url.take_if(|_| result.is_ok());
        // Their failures do not count, because the first URL may have left them no time.
        for url in others {
            if result.is_err() {
                result = call(url).await;
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn url_that_hangs_comes_last_in_the_next_call() {
        let (failures, urls) = (Failures::default(), ["a".to_owned(), "b".to_owned()]);
        let call_with_dead = |dead: &str| {
            let call = failures.try_each(&urls, |url| async move {
                if url == dead {
                    std::future::pending::<()>().await;
                }
                Ok(url)
            });
            call.now_or_never().map(Result::unwrap)
        };
        let results = ["a", "a", "a", "b", "b"].map(call_with_dead);
        assert_eq!(results, [None, Some("b"), Some("b"), None, Some("a")]);
    }

    #[test]
    fn url_that_was_left_no_time_comes_first_in_the_next_call() {
        let (failures, urls) = (Failures::default(), ["a".to_owned(), "b".to_owned()]);
        let times_out = failures.try_each(&urls, |url| async move {
            match url {
                "a" => Err(io::ErrorKind::TimedOut.into()),
                _ => std::future::pending::<io::Result<()>>().await,
            }
        });
        assert!(times_out.now_or_never().is_none());
        let next = failures.try_each(&urls, |url| async move { Ok(url) });
        assert_eq!(next.now_or_never().unwrap().unwrap(), "b");
    }
}
