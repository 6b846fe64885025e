//! The step of the demo that damages the database of a running member.

use super::stage::{Stage, access, endpoints};
use super::writer::Writer;
use crate::etcd_client;
use anyhow::{Context, bail, ensure};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const KEY: &str = "/account";
const VALUE: &[u8] = b"balance=1000";
const END: &[u8] = b"end of the padding";

pub async fn run_step(stage: &mut Stage, writer: &mut Writer) -> anyhow::Result<()> {
    stage.step("Flip one bit in the leader's database, so that balance=1000 becomes balance=9000");
    let (layout, access) = (stage.layout(), access(&stage.layout())?);
    let first = endpoints(&layout)?.pop().context("no endpoint in client.env")?;
    let mut client = etcd_client::connect(&[&first], Some(&access)).await?;
    client.put(KEY, VALUE, None).await?;
    // The member rewrites its last database page from memory until the page is full. The padding fills the page with
    // `KEY`, so that no rewrite repairs the damage.
    for _ in 0..4 {
        client.put("/padding", [b'.'; 4096], None).await?;
    }
    // `flip` waits until this marker is in the file.
    client.put("/padding", END, None).await?;

    let leader = stage.status()?.leader.context("no leader in status")?;
    flip(&layout.of(&leader, "data/member/snap/db")).await?;
    let since = Instant::now();
    writer.reset_gap();
    stage.wait_for_replacement(&leader).await?;
    stage.passed(format!(
        "{leader} found the damage and was replaced after {:.1} s; the longest gap between two writes was {:.1} s",
        since.elapsed().as_secs_f64(),
        writer.longest_gap().as_secs_f64()
    ));

    for endpoint in endpoints(&layout)? {
        let mut client = etcd_client::connect(&[&endpoint], Some(&access)).await?;
        let response = client.get(KEY, None).await?;
        ensure!(
            response.kvs().iter().any(|found| found.value() == VALUE),
            "{endpoint} returned a wrong value"
        );
    }
    stage.passed("every member returns balance=1000".to_owned());
    Ok(())
}

/// Waits until the writes are in the file. Free pages may hold earlier copies of the value, so all copies are changed.
async fn flip(database: &Path) -> anyhow::Result<()> {
    for _ in 0..300 {
        let content = std::fs::read(database).with_context(|| format!("cannot read {}", database.display()))?;
        let is_written = content.windows(END.len()).any(|bytes| bytes == END);
        // The commit that contains the last write may still be writing other pages.
        tokio::time::sleep(Duration::from_millis(300)).await;
        if is_written {
            let content = std::fs::read(database)?;
            let file = std::fs::File::options().write(true).open(database)?;
            for (offset, _) in (0..)
                .zip(content.windows(VALUE.len()))
                .filter(|(_, bytes)| *bytes == VALUE)
            {
                file.write_all_at(b"balance=9000", offset)?;
            }
            return Ok(file.sync_all()?);
        }
    }
    bail!("the value was not written to {}", database.display())
}
