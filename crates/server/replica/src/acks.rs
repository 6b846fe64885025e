//! Leaves out acknowledgements of entries that have no news for the leader.
//!
//! Invariant: the last acknowledgement is sent by the next tick, even if it repeats another one, which may have been
//! lost.

use proto::raftpb::{Message, MessageType};

#[derive(Debug, Default)]
pub(crate) struct AckFilter {
    /// Receiver, term and index of the last acknowledgement since the last tick.
    sent: Option<(u64, u64, u64)>,
    /// Raft answers each new commit index with the same acknowledgement again: a quarter of the messages for a single
    /// write.
    repeated: Option<Message>,
}

fn is_ack(message: &Message) -> bool {
    message.r#type() == MessageType::MsgAppResp && !message.reject
}

impl AckFilter {
    /// Of several acknowledgements to one leader, keeps the last. Delays it if it was sent already.
    pub fn apply(&mut self, messages: &mut Vec<Message>) {
        let Some(position) = messages.iter().rposition(is_ack) else {
            return;
        };
        let Message { to, term, index, .. } = messages[position];
        let is_repeated = self.sent.replace((to, term, index)) == Some((to, term, index));
        self.repeated = is_repeated.then(|| messages.remove(position));
        let is_superseded = |earlier: &mut Message| is_ack(earlier) && (earlier.to, earlier.term) == (to, term);
        messages.extract_if(..position, is_superseded).for_each(drop);
    }

    /// Adds the delayed acknowledgement, before any newer one, unless its term is over.
    pub fn tick(&mut self, term: u64, messages: &mut Vec<Message>) {
        self.sent = None;
        if let Some(ack) = self.repeated.take().filter(|ack| ack.term == term) {
            messages.insert(0, ack);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(term: u64, index: u64) -> Message {
        Message {
            r#type: MessageType::MsgAppResp.into(),
            to: 1,
            term,
            index,
            ..Message::default()
        }
    }

    #[test]
    fn sends_news_at_once_and_repetitions_with_the_next_tick() {
        let mut filter = AckFilter::default();
        let mut send = |mut messages: Vec<Message>, is_tick: bool| {
            if is_tick {
                filter.tick(1, &mut messages);
            }
            filter.apply(&mut messages);
            messages
        };
        let rejection = Message {
            reject: true,
            ..ack(1, 5)
        };
        assert_eq!(send(vec![ack(1, 4), ack(1, 5)], false), [ack(1, 5)]);
        assert_eq!(send(vec![ack(1, 5), rejection.clone()], false), [rejection]);
        assert_eq!(send(vec![], true), [ack(1, 5)]);
        assert_eq!(send(vec![ack(1, 5)], false), []);
        assert_eq!(send(vec![ack(1, 6)], true), [ack(1, 6)]);
        assert_eq!(send(vec![ack(2, 6)], false), [ack(2, 6)]);
        assert_eq!(send(vec![ack(2, 6)], false), []);
        let mut messages = Vec::new();
        filter.tick(3, &mut messages);
        assert_eq!(messages, []);
    }
}
