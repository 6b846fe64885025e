//! What a real Kubernetes API server gains from its store, and what the store costs: etcd and ours, driven through the Kubernetes API alone.
//!
//! Invariants:
//! - Times are printed, never asserted.
//! - A benchmark fails unless a new API server finds every object as it was written.

mod api_server;
mod busy;
mod cost;
mod histogram;
mod ledger;
mod lists;
mod load;
mod objects;
mod small;
mod smallest_limit;

pub use self::busy::suite as api_server;
pub use self::small::suite as tenant;

use self::api_server::ApiServer;
use self::load::Load;
use crate::bench::kubernetes::{self, ratio};
use crate::bench::{Options, Output};
use crate::harness::process::Programs;
use crate::harness::report::median;
use crate::harness::servers::Servers;
use anyhow::{Context, ensure};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// One of the two servers, with its objects.
struct Side {
    name: &'static str,
    servers: Servers,
    load: Load,
}

impl Side {
    /// etcd's side, and ours.
    async fn start_both(programs: &Programs, options: &Options, nodes: u32) -> anyhow::Result<[Side; 2]> {
        let start = async |name, program: &Path| {
            anyhow::Ok(Side {
                name,
                servers: kubernetes::start(program, &[], false, options).await?,
                load: Load::new(nodes),
            })
        };
        let theirs = start("etcd", &programs.upstream("etcd")?).await?;
        Ok([theirs, start("quorate", &programs.server).await?])
    }

    async fn start_api_server(&self, program: &Path) -> anyhow::Result<ApiServer> {
        ApiServer::start(program, &self.servers).await.context(self.name)
    }
}

pub(super) fn kube_program(options: &Options, name: &str) -> anyhow::Result<PathBuf> {
    const REMEDY: &str = "run `e2e/tools/build.sh DIR kube newest`, and set QUORATE_KUBE_BIN_DIR to DIR/bin";
    let path = options.kube_bin_dir.as_ref().context(REMEDY)?.join(name);
    ensure!(path.is_file(), "{} is missing: {REMEDY}", path.display());
    Ok(path)
}

/// The rounds of both sides.
#[derive(Serialize)]
struct Rounds<T> {
    etcd: Vec<T>,
    quorate: Vec<T>,
}

type Row<T> = (&'static str, fn(&T) -> f64);

impl<T> Rounds<T> {
    fn new() -> Rounds<T> {
        Rounds {
            etcd: Vec::new(),
            quorate: Vec::new(),
        }
    }

    fn push(&mut self, theirs: T, ours: T) {
        self.etcd.push(theirs);
        self.quorate.push(ours);
    }

    fn print(&self, output: Output, title: &str, rows: &[Row<T>]) {
        if output != Output::Table {
            return;
        }
        println!("  {title:<56}{:>10}{:>10}{:>8}", "etcd", "quorate", "ratio");
        for (name, figure) in rows {
            let [theirs, ours] = [&self.etcd, &self.quorate].map(|side| median(side.iter().map(figure)));
            let ratio = Some(ratio(&self.quorate, &self.etcd, figure)).filter(|ratio| ratio.is_finite());
            let ratio = ratio.map(|ratio| format!("{ratio:.2}x")).unwrap_or_default();
            println!("    {name:<54}{theirs:>10.1}{ours:>10.1}{ratio:>8}");
        }
    }
}
