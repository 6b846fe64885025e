//! Progress notifications that follow a request.

use super::*;

fn at(millis: u64) -> Uptime {
    Uptime::from_millis(millis)
}

/// A stream that has just requested progress, with one watcher of the key `a` that wants notifications.
fn asking(f: &Fixture) -> WatchStream<RealDisk> {
    let stream = f.open();
    stream.create(&WatchCreateRequest {
        progress_notify: true,
        ..watch("a", 0)
    });
    stream.request_progress(START);
    read(&stream);
    stream
}

fn put_at(f: &mut Fixture, key: &str, millis: u64) {
    f.put(key, "v");
    f.hub.step(at(millis), StepBudget::default()).unwrap();
}

#[test]
fn later_revisions_are_reported_to_those_who_want_them() {
    let mut f = Fixture::new();
    let (stream, silent) = (asking(&f), f.open());
    stream.create(&watch("b", 0));
    silent.create(&WatchCreateRequest {
        progress_notify: true,
        ..watch("a", 0)
    });

    put_at(&mut f, "z", 10);
    assert_eq!(read(&stream), ["1 created", "0 progress 2"]);
    put_at(&mut f, "a", 105);
    assert_eq!(read(&stream), ["0: a@3 put v", "0 progress 3"]);
    put_at(&mut f, "z", 110);
    assert_eq!(read(&stream), [] as [&str; 0]);
    assert_eq!(read(&silent), ["0 created", "0: a@3 put v"]);
}

#[test]
fn driver_wakes_only_for_revisions_within_a_window() {
    let mut f = Fixture::new();
    let _stream = asking(&f);
    assert_eq!(f.hub.time_to_step(START), STEP_PERIOD);

    let wakes_for_two_puts = |f: &mut Fixture| {
        let before = f.driver.0.load(Ordering::Relaxed);
        f.put("z", "1");
        f.put("z", "2");
        f.driver.0.load(Ordering::Relaxed) - before
    };
    assert_eq!(wakes_for_two_puts(&mut f), 1);
    f.hub.step(at(200), StepBudget::default()).unwrap();
    assert_eq!(wakes_for_two_puts(&mut f), 0);
}

#[test]
fn revision_that_has_waited_for_its_turn_is_reported() {
    let mut f = Fixture::new();
    let streams = [(); 5].map(|()| asking(&f));
    put_at(&mut f, "z", 0);
    put_at(&mut f, "z", 1);
    assert_eq!(read(&streams[4]), ["0 progress 2"]);

    assert_eq!(f.hub.time_to_step(at(1)), at(4));
    f.hub.step(at(5), StepBudget::default()).unwrap();
    assert_eq!(read(&streams[4]), ["0 progress 3"]);
}

#[test]
fn all_streams_share_one_rate() {
    for count in [1, 30, 1000] {
        let mut f = Fixture::new();
        let streams: Vec<_> = (0..count).map(|_| asking(&f)).collect();
        let mut sent = 0;
        for millis in 0..110 {
            put_at(&mut f, "z", millis);
            sent += streams.iter().map(|stream| read(stream).len()).sum::<usize>();
        }
        assert!((110..=120).contains(&sent), "{sent} for {count} streams");
    }
}
