//! Chooses where history comes from: the members if they reach back far enough, else the archive, else snapshots.
//!
//! "Live" history is read from the members, and "stored" history from backups. An excerpt is a file with the history of
//! the selected keys. Each of its parts comes from one source, and covers the revisions from `first` to `last`.
//!
//! Invariant: a source that fails is reported. Its absence is never taken for an empty history.

use super::live::Live;
use super::stored::{Span, Stored};
use crate::backup::jobs::{pod, source};
use crate::backup::objects::fetch::Unchecked;
use crate::cli::backend::{Backend, KnownCluster};
use crate::cli::commands::Selection;
use crate::cli::describe;
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use crate::planner::resolver::Subject;
use crate::planner::resolver::history::Discarded;
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::{Context, anyhow, bail};
use clap::Args;
use history::deletions::LOOK_BACK;
use history::excerpt::{self, Writer};
use history::{Excerpt, Filter};
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Sources")]
pub struct SourceOptions {
    /// Read the backups even if the live history reaches back far enough. Only the archive has the timestamps of writes
    #[arg(long)]
    stored: bool,
    /// Read this location from this machine: a path, a URL such as s3://BUCKET/PREFIX, or the JSON of an EtcdBackup's
    /// spec.destination. No cluster is needed
    #[arg(long, value_name = "LOCATION")]
    source: Option<String>,
    /// Directory with the Secrets that --source names, as DIR/SECRET/ENTRY
    #[arg(long, value_name = "DIR", default_value = ".")]
    secrets: PathBuf,
    #[command(flatten)]
    keys: source::KeyFiles,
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
    /// A cluster or endpoints are selected, whether they can be read or not.
    has_members: bool,
    preference: Preference,
    stored: Stored,
}

/// Which source the user has asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Preference {
    Members,
    /// The cluster's own backups. The members add what is not stored yet.
    Backups,
    /// A location, or the backups of another cluster id.
    OtherBackups,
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
    /// Connects to the members, and opens the location that `--source` names, or else the cluster's stores.
    /// A location needs no cluster, so the members are then used only if an option selects them.
    pub async fn open(
        selection: &Selection,
        cluster: Option<&str>,
        filter: Filter,
        options: &SourceOptions,
        unchecked: Unchecked,
    ) -> anyhow::Result<Sources> {
        if let (Some(name), Unchecked::Refuse) = (cluster, unchecked)
            && !selection.endpoints.is_empty()
        {
            bail!("both the cluster {name:?} and --endpoints select the members: remove one of them");
        }

        let mut given = None;
        if let Some(text) = &options.source {
            let mut store = source::parse(text)?;
            let location = given.insert(source::open(
                &store,
                &options.secrets,
                Path::new(pod::VOLUME),
                &options.keys,
            )?);
            source::detect_prefix(text, &mut store, location).await;
        }
        if given.is_none() {
            options.keys.warn_if_given();
        }
        let chosen = source::chosen_cluster(options.cluster_id.as_deref())?;

        let requested_id = chosen.anchor();
        let mut sources = Sources {
            filter,
            live: Err("no cluster was named".to_owned()),
            has_archive: given.is_some() || options.stored,
            has_members: false,
            preference: match given {
                Some(_) => Preference::OtherBackups,
                None if options.stored => Preference::Backups,
                None => Preference::Members,
            },
            stored: given
                .map(|location| Stored::of_location(location, chosen.clone(), unchecked))
                .unwrap_or_default(),
        };
        let names_only_a_location = !sources.stored.is_empty() && cluster.is_none() && selection.is_default();
        if names_only_a_location {
            return Ok(sources);
        }

        sources.has_members = true;
        let members = match selection.endpoints(cluster)? {
            Some(endpoints) => Ok(endpoints.connect().await),
            None => {
                let backend = selection.backend().await?;
                let known = backend.one(cluster).await?;
                if sources.stored.is_empty() {
                    sources
                        .add_stores(&*backend, &known, chosen, options.image.as_deref())
                        .await?;
                }
                backend.connect(&known).await
            }
        };
        sources.stored.refuses_unencrypted = unchecked == Unchecked::Refuse && !options.keys.allow_unencrypted;

        let live = async { Live::connect(members?, &sources.filter).await };
        // Unreachable members are not an error yet, because the stores may have the requested history.
        sources.live = live.await.map_err(describe::error);
        // The members have only the history of their own cluster id.
        let live_id = sources.live.as_ref().ok().map(|live| live.cluster_id);
        if requested_id.is_some_and(|id| Some(id) != live_id) {
            sources.preference = Preference::OtherBackups;
        }
        Ok(sources)
    }

    /// Adds the destinations of a cluster's backups. `chosen` is what `--cluster-id` selects in them.
    async fn add_stores(
        &mut self,
        backend: &dyn Backend,
        known: &KnownCluster,
        chosen: Subject,
        image: Option<&str>,
    ) -> anyhow::Result<()> {
        let objects = backend.backups(known).await?;
        self.has_archive |= objects.iter().any(|object| object.spec.continuous.is_some());
        let subject = match backend.identity(known)? {
            Some(identity) if chosen == Subject::default() => Subject::Known(identity),
            _ => chosen,
        };
        self.stored = Stored::of_cluster(backend, known, &objects, subject, image);
        Ok(())
    }

    /// Deletes the pods that have read stores. Later queries start new ones.
    pub async fn close(&mut self) -> Filter {
        self.stored.close().await;
        self.filter.clone()
    }

    async fn stored(&mut self, span: Span) -> anyhow::Result<File> {
        let file = scratch()?;
        self.stored.read(&self.filter, span, &file).await?;
        Ok(file)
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

    /// The state at a target, from the backups if the user has asked for them.
    pub async fn state(&mut self, target: Target) -> anyhow::Result<State> {
        match (self.preference, target) {
            (Preference::Members, _) | (Preference::Backups, Target::Latest) => self.live_or_stored_state(target).await,
            (Preference::Backups, Target::Revision(revision)) => match self.stored_state(target).await {
                Ok(state) if state.revision == revision => Ok(state),
                stored => self.live_state(target).await.or(stored),
            },
            (Preference::Backups, Target::Time(_)) | (Preference::OtherBackups, _) => self.stored_state(target).await,
        }
    }

    /// The state of the members, or else the latest stored one.
    pub async fn present(&mut self) -> anyhow::Result<State> {
        if self.has_members {
            self.live_or_stored_state(Target::Latest).await
        } else {
            self.stored_state(Target::Latest).await
        }
    }

    async fn live_or_stored_state(&mut self, target: Target) -> anyhow::Result<State> {
        let why = match self.live_state(target).await {
            Ok(state) => return Ok(state),
            Err(error) => describe::error(error),
        };
        if target == Target::Latest {
            eprintln!("warning: {why}");
        }
        let stored = self.stored_state(target).await;
        stored.with_context(|| format!("{why}. Reading the backups failed too"))
    }

    async fn live_state(&self, target: Target) -> anyhow::Result<State> {
        let revision = match target {
            Target::Time(_) => bail!("the live history has no timestamps"),
            Target::Revision(revision) => Some(revision),
            Target::Latest => None,
        };
        let file = scratch()?;
        self.append_live(&file, None, revision).await?;
        State::new(Excerpt::open(file)?, 0, None)
    }

    async fn stored_state(&mut self, target: Target) -> anyhow::Result<State> {
        State::new(Excerpt::open(self.stored(Span::At(target)).await?)?, 0, None)
    }

    /// Returns the changes up to now. Tries the live history, unless the user asked for backups, then the recent stored
    /// history, then all of it. `is_live_enough` accepts the first excerpt, and `is_enough` the others. If none is
    /// accepted, returns the last one that could be read.
    pub async fn changes(
        &mut self,
        discarded: Discarded,
        is_live_enough: Sufficiency<'_>,
        is_enough: Sufficiency<'_>,
    ) -> anyhow::Result<Excerpt> {
        let mut found = None;
        if self.preference == Preference::Members {
            let file = scratch()?;
            let appended = self.append_live(&file, Some(1), None).await;
            found = match appended.and_then(|()| Ok(Excerpt::open(file)?)) {
                Ok(excerpt) if self.stored.is_empty() || is_live_enough(&excerpt)? => return Ok(excerpt),
                Ok(excerpt) => Some(excerpt),
                Err(error) if self.stored.is_empty() => return Err(error),
                Err(error) => {
                    eprintln!("warning: {}", describe::error(error));
                    None
                }
            };
        }

        // The whole stored history is read only if its recent part is not enough.
        for since in [SystemEnvironment.timestamp().0.saturating_sub(LOOK_BACK), 0] {
            let file = match self.stored(Span::Since(Timestamp(since), discarded)).await {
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
                // Revisions of another cluster ID are not comparable. In that case, the whole live history is appended.
                let end = stored
                    .parts
                    .last()
                    .filter(|part| part.cluster_id == live.cluster_id.0)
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
