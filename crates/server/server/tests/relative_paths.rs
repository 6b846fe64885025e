//! The directories of a member may be relative to its working directory.

use crate::fixture::member::http;
use crate::fixture::process::quorate;
use test_support::{Identity, eventually, initial_cluster};

#[tokio::test]
async fn starts_with_relative_directories() {
    for (data_dir, wal_dir) in [("data", "wal"), (".", "wal/"), ("data/", "./logs/wal")] {
        let dir = tempfile::tempdir().unwrap();
        let members = [Identity::new("m")];
        let flags = [format!("--data-dir={data_dir}"), format!("--wal-dir={wal_dir}")];
        let (log_name, flags) = (dir.path().join("m"), flags.each_ref().map(String::as_str));
        let mut command = std::process::Command::new(quorate());
        let _member = members[0].start(command.current_dir(&dir), &log_name, &initial_cluster(&members), &flags);
        let address = members[0].client.address();
        eventually(&format!("the member starts with {flags:?}"), async || {
            let log = std::fs::read_to_string(log_name.with_extension("log")).unwrap();
            assert!(!log.contains("failed to start"), "{log}");
            log.contains("ready to serve client requests").then_some(())
        })
        .await;
        assert_eq!(http(&address, "GET", "/version", "", "").await.status, 200);
        assert!(dir.path().join(wal_dir).read_dir().unwrap().count() > 0);
        assert!(dir.path().join(data_dir).join("member/snap/db").exists());
    }
}
