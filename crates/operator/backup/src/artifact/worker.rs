//! Runs hashing, compression and file access on other threads, so that they overlap with the network.

use bytes::{Buf, Bytes};
use std::io::{self, BufRead, Read};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The size of the pieces that a [`Worker`] should get.
pub(crate) const PIECE: usize = 256 << 10;
const WAITING_PIECES_MAX: usize = 16;

pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    join(tokio::task::spawn_blocking(work)).await
}

async fn join<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// A thread that reads a stream. The stream ends when the worker is finished or dropped.
pub(crate) struct Worker<T> {
    pieces: mpsc::Sender<Bytes>,
    task: JoinHandle<T>,
}

impl<T: Send + 'static> Worker<T> {
    pub fn start(work: impl FnOnce(Input) -> T + Send + 'static) -> Worker<T> {
        let (pieces, receiver) = mpsc::channel(WAITING_PIECES_MAX);
        let piece = Bytes::new();
        let task = tokio::task::spawn_blocking(move || work(Input { receiver, piece }));
        Worker { pieces, task }
    }

    /// Returns `false` if the thread has stopped reading. [`Worker::finish`] then has the reason.
    pub async fn send(&self, piece: Bytes) -> bool {
        self.pieces.send(piece).await.is_ok()
    }

    pub async fn finish(self) -> T {
        drop(self.pieces);
        join(self.task).await
    }
}

/// The stream of a [`Worker`]. Reading it never fails.
pub(crate) struct Input {
    receiver: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Input {
    /// Writes all pieces without copying them first.
    pub fn copy_to(self, target: &mut impl io::Write) -> io::Result<()> {
        let Input { mut receiver, piece } = self;
        let mut pieces = std::iter::once(piece).chain(std::iter::from_fn(|| receiver.blocking_recv()));
        pieces.try_for_each(|piece| target.write_all(&piece))
    }
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.piece.is_empty()
            && let Some(piece) = self.receiver.blocking_recv()
        {
            self.piece = piece;
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, amount: usize) {
        self.piece.advance(amount);
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}
