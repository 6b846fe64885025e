//! `quorate download`: writes a backup as a snapshot file.

use super::output_file::OutputFile;
use super::pod::{SECRETS, VOLUME};
use super::source::{self, KeyFiles};
use crate::Etcdutl;
use crate::recovery::restore;
use crate::snapshot::member_file;
use anyhow::bail;
use clap::Args;
use planner::continuous::Target;
use std::path::{Path, PathBuf};

/// Download a stored backup as a snapshot file and verify it against its manifest.
#[derive(Debug, Clone, Args)]
pub struct DownloadArgs {
    /// Location of the backup: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX, a path, or the
    /// JSON of an EtcdBackup's spec.destination
    #[arg(long)]
    pub source: String,
    /// Key of the artifact [default: the one that --source names, or the latest state there]
    #[arg(long = "artifact")]
    pub key: Option<String>,
    /// Cluster id in hexadecimal, if the location holds backups of several clusters
    #[arg(long)]
    pub cluster_id: Option<String>,
    /// Restore this revision, time (RFC 3339) or time ago (10m) from a continuous backup [default: the last archived
    /// revision; with --artifact, that snapshot]
    #[arg(long, value_name = "WHEN", value_parser = crate::recovery::target::parse_when)]
    pub at: Option<Target>,
    /// Snapshot file to write. An existing file is replaced once the snapshot is complete. A pipe or a character device
    /// is written to
    #[arg(long = "output-file", short = 'O', value_name = "FILE")]
    pub into: PathBuf,
    /// Directory with the Secrets that the JSON names,
    /// as DIR/SECRET/ENTRY [default: /run/quorate/secrets if it exists, or else .]
    #[arg(long, value_name = "DIR")]
    pub secrets: Option<PathBuf>,
    #[command(flatten)]
    pub keys: KeyFiles,
    /// Mount path of the volume of destination.pvc
    #[arg(long, default_value = VOLUME)]
    pub volume: PathBuf,
}

/// Downloads a backup as a snapshot file, which is removed if it differs from the manifest.
pub async fn run(options: &DownloadArgs, etcdutl: &Etcdutl) -> anyhow::Result<()> {
    let mounted = Some(Path::new(SECRETS)).filter(|directory| directory.is_dir());
    let secrets = options.secrets.as_deref().or(mounted).unwrap_or(Path::new("."));
    let mut store = source::parse(&options.source)?;
    let mut location = source::open(&store, secrets, &options.volume, &options.keys)?;
    source::detect_prefix(&options.source, &mut store, &mut location).await;

    if let (Some(artifact), Some(named)) = (&options.key, &location.key)
        && artifact != named
    {
        bail!("--source names the file {named}, and --artifact another one: remove one of them");
    }
    let key = options.key.as_deref().or(location.key.as_deref());
    let subject = source::chosen_cluster(options.cluster_id.as_deref())?;

    let output = OutputFile::new(&options.into)?;
    let found = restore::download_named(&location, key, subject, None, options.at, output.partial()).await?;
    let revision = match found.verified_revision {
        Some(revision) => revision,
        None => {
            member_file::catch_up(output.partial(), found.original.as_deref()).await;
            etcdutl.status(output.partial()).await?.revision
        }
    };

    output.finish()?;
    tracing::info!(revision, "wrote snapshot {} from {found}", options.into.display());
    Ok(())
}
