//! Trims the heap of this process.

#![cfg(all(target_os = "linux", target_env = "gnu"))]

fn anonymous_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    field.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

#[test]
fn trim_releases_the_gaps_between_live_blocks() {
    let before = anonymous_mib();
    let blocks: Vec<_> = (0..3200).map(|_| vec![1u8; 20_000]).collect();
    let kept: Vec<_> = blocks.into_iter().skip(31).step_by(32).collect();
    assert!(
        anonymous_mib() > before + 50,
        "the allocator has released the gaps by itself"
    );

    heap::trim();
    assert!(anonymous_mib() < before + 10);
    assert!(kept.iter().flatten().all(|byte| *byte == 1));
}
