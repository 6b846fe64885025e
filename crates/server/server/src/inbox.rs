//! A queue from any thread to one task.

use std::task::{Context, Waker};

use parking_lot::Mutex;

/// Items that arrive before the task runs again wake it once.
#[derive(Debug)]
pub struct Inbox<T> {
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    items: Vec<T>,
    /// Set since the task has looked, until the next item.
    waker: Option<Waker>,
}

impl<T> Default for Inbox<T> {
    fn default() -> Inbox<T> {
        let state = State {
            items: Vec::new(),
            waker: None,
        };
        Inbox {
            state: Mutex::new(state),
        }
    }
}

impl<T> Inbox<T> {
    /// Adds an item and wakes the task.
    pub fn send(&self, item: T) {
        if let Some(waker) = self.push(item) {
            waker.wake();
        }
    }

    /// Adds an item without waking the task, so that the caller can add more before it runs. The first call returns the
    /// waker.
    #[must_use = "the task may sleep until it is woken"]
    pub fn push(&self, item: T) -> Option<Waker> {
        let mut state = self.state.lock();
        state.items.push(item);
        state.waker.take()
    }

    /// Moves all items to `items`, which must be empty. The task is woken by the next one.
    pub fn poll(&self, cx: &Context<'_>, items: &mut Vec<T>) {
        let mut state = self.state.lock();
        std::mem::swap(&mut state.items, items);
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            waker => *waker = Some(cx.waker().clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakes_once_for_all_items() {
        let inbox = Inbox::default();
        let cx = Context::from_waker(Waker::noop());
        let mut items = Vec::new();
        assert!(inbox.push(1).is_none(), "the task has not looked yet");
        for expected in [vec![1], vec![2, 3], vec![2, 3]] {
            inbox.poll(&cx, &mut items);
            assert_eq!(std::mem::take(&mut items), expected);
            let wakers = [2, 3].map(|item| inbox.push(item).is_some());
            assert_eq!(wakers, [true, false]);
        }
    }
}
