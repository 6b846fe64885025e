//! Watchers while memory is short.

use super::*;
use crate::account::Account;

pub(super) fn with_account(size: u64) -> (Fixture, Arc<Account>) {
    let (fixture, account) = (Fixture::new(), Arc::new(Account::new(size)));
    fixture.hub.set_account(account.clone());
    (fixture, account)
}

#[test]
fn history_waits_for_memory_while_current_watchers_continue() {
    let (mut fixture, account) = with_account(700_000);
    let value = "v".repeat(400_000);
    let revisions = [(); 3].map(|()| fixture.put("large", &value));

    let [stalled, _also_stalled, waiting] = revisions.map(|revision| {
        let stream = fixture.open();
        stream.create(&watch("large", revision));
        fixture.catch_up();
        stream
    });
    assert_eq!(read(&waiting), ["0 created"]);
    assert!(account.waiting() == 1 && account.used() < 1_000_000);

    let current = fixture.open();
    current.create(&watch("small", 0));
    fixture.put("small", "1");
    assert_eq!(read(&current), ["0 created", "0: small@5 put 1"]);

    drop(stalled);
    fixture.catch_up();
    assert!(read(&waiting) == [format!("0: large@4 put {value}")]);
}
