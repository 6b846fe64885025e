//! A response stream from an async block, polled with the stream: no task and no queue. Clients that open a new stream
//! for every lease renewal, as etcd's KeepAliveOnce does, cost a single allocation.
//!
//! Invariant: at most one item is buffered; the block resumes only after it was taken.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio_stream::Stream;

/// The sending side, for the async block.
#[derive(Debug)]
pub(super) struct Items<T>(Arc<Mutex<Option<T>>>);

impl<T> Items<T> {
    /// Returns once the item was taken from the stream.
    pub async fn send(&self, item: T) {
        *self.0.lock() = Some(item);
        std::future::poll_fn(|_| {
            let taken = self.0.lock().is_none();
            // No waker is needed: the stream polls the block again when it is polled for the next item.
            if taken { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

pub struct Generator<T> {
    /// `None` after it has finished.
    block: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    item: Arc<Mutex<Option<T>>>,
}

impl<T> std::fmt::Debug for Generator<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Generator(finished: {})", self.block.is_none())
    }
}

impl<T: Send + 'static> Generator<T> {
    /// A stream of the items that `block` sends.
    pub(super) fn new<F: Future<Output = ()> + Send + 'static>(block: impl FnOnce(Items<T>) -> F) -> Generator<T> {
        let item = Arc::new(Mutex::new(None));
        Generator {
            block: Some(Box::pin(block(Items(item.clone())))),
            item,
        }
    }

    /// Waits for the first item or the end of the stream, and returns the stream. As with a Go server, the response
    /// headers are then sent together with the first message, which wakes the client once instead of twice.
    pub(super) async fn wait_for_first_item(mut self) -> Generator<T> {
        std::future::poll_fn(|cx| {
            let finished = self.poll_block(cx);
            let has_item = self.item.lock().is_some();
            if has_item || finished {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        self
    }
}

impl<T> Generator<T> {
    /// Returns whether the block has finished.
    fn poll_block(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(block) = &mut self.block
            && block.as_mut().poll(cx).is_ready()
        {
            self.block = None;
        }
        self.block.is_none()
    }
}

impl<T> Stream for Generator<T> {
    type Item = T;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let this = self.get_mut();
        let finished = this.poll_block(cx);
        match this.item.lock().take() {
            Some(item) => Poll::Ready(Some(item)),
            None if finished => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_stream::StreamExt;

    use super::*;

    #[tokio::test]
    async fn yields_items_in_order_and_ends_with_the_block() {
        let (finish, mut finished) = tokio::sync::oneshot::channel();
        let mut numbers = Generator::new(|items| async move {
            items.send(1).await;
            tokio::task::yield_now().await;
            items.send(2).await;
            finish.send(()).ok();
        })
        .wait_for_first_item()
        .await;
        assert_eq!(numbers.next().await, Some(1));
        assert!(finished.try_recv().is_err());
        assert_eq!(numbers.next().await, Some(2));
        assert_eq!(numbers.next().await, None);
        assert!(finished.try_recv().is_ok());
        assert_eq!(numbers.next().await, None);
    }
}
