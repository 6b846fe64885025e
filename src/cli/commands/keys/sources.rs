//! Chooses where history comes from: the members if they reach back far enough, else the archive, else snapshots.
//!
//! Invariant: a source that fails is reported. Its absence is never taken for an empty history.

use super::live::Live;
use crate::backup::continuous::query::{Query, Span};
use crate::backup::{pod, source};
use crate::cli::backend::{Backend, HistoryStore, KnownCluster};
use crate::cli::commands::Selection;
use crate::cli::describe;
use crate::planner::continuous::Target;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{Context, anyhow, bail};
use clap::Args;
use history::deletions::LOOK_BACK;
use history::excerpt::{self, Writer};
use history::{Excerpt, Filter};
use kube::ResourceExt;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Sources")]
pub struct SourceOptions {
    /// Read the backups even if the live history reaches back far enough. Only the archive has the timestamps of writes
    #[arg(long)]
    stored: bool,
    /// The earlier form of --source for a path
    #[arg(long, hide = true, conflicts_with = "source")]
    file: Option<PathBuf>,
    /// Read this location from this machine: a path, a URL such as s3://BUCKET/PREFIX, or the JSON of an EtcdBackup's spec.destination. No
    /// cluster is needed
    #[arg(long, value_name = "LOCATION")]
    source: Option<String>,
    /// Directory with the Secrets that --source names, as DIR/SECRET/ENTRY
    #[arg(long, value_name = "DIR", default_value = ".")]
    secrets: PathBuf,
    /// Cluster id in hexadecimal, if the location holds backups of several clusters
    #[arg(long)]
    cluster_id: Option<String>,
    /// Image of the pod that reads the store [default: the operator's image]
    #[arg(long)]
    image: Option<String>,
}

pub(super) struct Sources {
    pub filter: Filter,
    /// Or why the members cannot be read.
    pub live: Result<Live, String>,
    /// A continuous backup is known, or the user has asked for the backups.
    pub has_archive: bool,
    prefers_stored: bool,
    /// Each store, or why it cannot be opened.
    stores: Vec<Result<Box<dyn HistoryStore>, String>>,
    selection: source::BackupFilter,
}

/// The keys at one revision.
pub(super) struct State {
    pub excerpt: Excerpt,
    pub keys: excerpt::State,
    pub revision: i64,
    pub source: String,
}

impl State {
    pub fn new(excerpt: Excerpt, part: usize, revision: Option<i64>) -> anyhow::Result<State> {
        let found = excerpt.parts.get(part).context("the source did not return any data")?;
        let revision = revision.unwrap_or(found.last);
        let source = format!("revision {revision} from {}", found.source);
        Ok(State {
            keys: excerpt.state(part, revision)?,
            excerpt,
            revision,
            source,
        })
    }
}

type Sufficiency<'a> = &'a (dyn Fn(&Excerpt) -> anyhow::Result<bool> + Sync);

fn scratch() -> anyhow::Result<File> {
    tempfile::tempfile().context("creating a temporary file; TMPDIR selects its directory")
}

impl Sources {
    pub async fn open(
        selection: &Selection,
        cluster: Option<&str>,
        filter: Filter,
        options: &SourceOptions,
    ) -> anyhow::Result<Sources> {
        let file = options.file.as_ref().map(|path| {
            anyhow::ensure!(path.exists(), "--file {} does not exist", path.display());
            Ok(serde_json::json!({ "directory": { "path": path.to_string_lossy() } }).to_string())
        });
        let given = file.transpose()?.or(options.source.clone());
        let given = given
            .map(|source| pod::open_source(&source, &options.secrets, Path::new(pod::VOLUME)))
            .transpose()?;
        let mut sources = Sources {
            filter,
            live: Err("no cluster was named".to_owned()),
            has_archive: given.is_some() || options.stored,
            prefers_stored: given.is_some() || options.stored,
            stores: given
                .into_iter()
                .map(|location| Ok(Box::new(location) as Box<dyn HistoryStore>))
                .collect(),
            selection: source::BackupFilter {
                cluster_id: options.cluster_id.clone(),
                ..source::BackupFilter::default()
            },
        };
        if !sources.stores.is_empty() && cluster.is_none() && selection.is_default() {
            return Ok(sources);
        }
        let members = match selection.endpoints()? {
            Some(endpoints) => Ok(endpoints.connect().await),
            None => {
                let backend = selection.backend().await?;
                let known = backend.one(cluster).await?;
                if sources.stores.is_empty() {
                    sources.add_stores(&*backend, &known, options.image.as_deref()).await?;
                }
                backend.connect(&known).await
            }
        };
        let live = async { Live::connect(members?, &sources.filter).await };
        sources.live = live.await.map_err(describe::error);
        Ok(sources)
    }

    /// Adds the destinations of a cluster's backups, those of continuous policies first.
    async fn add_stores(
        &mut self,
        backend: &dyn Backend,
        known: &KnownCluster,
        image: Option<&str>,
    ) -> anyhow::Result<()> {
        let mut objects = backend.backups(known).await?;
        objects.sort_by_key(|object| (object.spec.continuous.is_none(), object.spec.schedule.is_none()));
        self.has_archive |= objects.iter().any(|object| object.spec.continuous.is_some());
        let uid = backend.creation(known)?.and_then(|creation| creation.uid);
        let mut seen = Vec::new();
        for object in objects {
            if seen.contains(&object.spec.destination) {
                continue;
            }
            seen.push(object.spec.destination.clone());
            let store = backend.store(known, &object, image);
            self.stores
                .push(store.map_err(|error| format!("EtcdBackup {}: {}", object.name_any(), describe::error(error))));
        }
        self.selection.cluster = Some(known.name.clone());
        if self.selection.cluster_id.is_none() {
            (self.selection.cluster_id, self.selection.cluster_uid) = (known.status.cluster_id.clone(), uid);
            self.selection.lineage = known
                .status
                .restored
                .as_ref()
                .and_then(|restored| restored.lineage.clone());
        }
        Ok(())
    }

    /// Deletes the pods that have read stores. Later queries start new ones.
    pub async fn close(&mut self) -> Filter {
        for store in self.stores.iter_mut().flatten() {
            store.close().await;
        }
        self.filter.clone()
    }

    /// The excerpt from the first store that has one.
    async fn stored(&mut self, span: Span) -> anyhow::Result<File> {
        let query = Query {
            filter: self.filter.clone(),
            span,
            selection: self.selection.clone(),
        };
        let mut problems = Vec::new();
        for store in &mut self.stores {
            let file = scratch()?;
            let read = match store {
                Ok(store) => store.query(&query, &file).await,
                Err(why) => Err(anyhow!("{why}")),
            };
            match read {
                Ok(()) => {
                    problems.iter().for_each(|problem| eprintln!("warning: {problem}"));
                    return Ok(file);
                }
                Err(error) => problems.push(describe::error(error)),
            }
        }
        match problems.is_empty() {
            true => bail!("there is no EtcdBackup; --source can name backups"),
            false => bail!("{}", problems.join("; ")),
        }
    }

    /// Appends a part of the live history to a file.
    async fn append_live(&self, file: &File, first: Option<i64>, last: Option<i64>) -> anyhow::Result<()> {
        let live = self
            .live
            .as_ref()
            .map_err(|why| anyhow!("the members cannot be read: {why}"))?;
        let last = last.unwrap_or(live.head);
        if !(live.oldest..=live.head).contains(&last) {
            bail!("the live history has the revisions {} to {}", live.oldest, live.head);
        }
        let first = first.unwrap_or(last).clamp(live.oldest, last);
        live.read((first, last), Writer::new(&self.filter, file.try_clone()?)?)
            .await
    }

    pub async fn state(&mut self, target: Target) -> anyhow::Result<State> {
        let file = scratch()?;
        let live = match target {
            Target::Time(_) => Err(anyhow!("the live history has no timestamps")),
            Target::Revision(_) if self.prefers_stored => Err(anyhow!("the backups were requested")),
            Target::Revision(revision) => self.append_live(&file, None, Some(revision)).await,
            Target::Latest | Target::AtLeast(_) => self.append_live(&file, None, None).await,
        };
        let file = match live {
            Ok(()) => file,
            Err(error) => {
                let why = describe::error(error);
                if target == Target::Latest && !self.prefers_stored {
                    eprintln!("warning: {why}");
                }
                self.stored(Span::At(target))
                    .await
                    .with_context(|| format!("{why}. Reading the backups failed too"))?
            }
        };
        State::new(Excerpt::open(file)?, 0, None)
    }

    /// The changes up to now, from further and further back until they are enough.
    pub async fn changes(
        &mut self,
        is_live_enough: Sufficiency<'_>,
        is_enough: Sufficiency<'_>,
    ) -> anyhow::Result<Excerpt> {
        let mut found = None;
        if !self.prefers_stored {
            let file = scratch()?;
            let appended = self.append_live(&file, Some(1), None).await;
            found = match appended.and_then(|()| Ok(Excerpt::open(file)?)) {
                Ok(excerpt) if self.stores.is_empty() || is_live_enough(&excerpt)? => return Ok(excerpt),
                Ok(excerpt) => Some(excerpt),
                Err(error) if self.stores.is_empty() => return Err(error),
                Err(error) => {
                    eprintln!("warning: {}", describe::error(error));
                    None
                }
            };
        }
        for since in [SystemEnvironment.timestamp().0.saturating_sub(LOOK_BACK), 0] {
            let file = match self.stored(Span::Since(since)).await {
                Ok(file) => file,
                Err(error) if found.is_none() => return Err(error),
                Err(error) => {
                    eprintln!("warning: older history cannot be read: {}", describe::error(error));
                    break;
                }
            };
            let stored = Excerpt::open(file.try_clone()?)?;
            // The members have what was not uploaded yet.
            if let Ok(live) = &self.live {
                let end = stored
                    .parts
                    .last()
                    .filter(|part| part.cluster_id == live.cluster_id)
                    .map_or(1, |part| part.last);
                if end < live.head {
                    self.append_live(&file, Some(end), None).await?;
                }
            }
            let excerpt = Excerpt::open(file)?;
            if is_enough(&excerpt)? {
                return Ok(excerpt);
            }
            found = Some(excerpt);
        }
        found.context("no source has any history")
    }
}
