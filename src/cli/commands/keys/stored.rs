//! Reads history from the stores of a cluster. The resolver decides which objects belong to it.
//!
//! Invariant: a store that fails is reported. Its absence is never taken for an empty history.

use crate::api::EtcdBackup;
use crate::backup::objects::fetch::Unchecked;
use crate::backup::recovery::query::{self, Query, Response};
use crate::backup::recovery::restore::{ALLOW_UNENCRYPTED, named_store};
use crate::backup::recovery::stores::ClusterStores;
use crate::backup::storage::location::StoreLocation;
use crate::cli::backend::{Backend, HistoryStore, KnownCluster};
use crate::cli::describe;
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use crate::planner::resolver::history::{self as resolver, Discarded, History};
use crate::planner::resolver::{Caveat, Defect, KnownStore, Request, Scope, Source, Subject, Survivor};
use crate::planner::survey::Outcome;
use anyhow::{Context, anyhow, bail};
use history::Filter;
use history::excerpt::Writer;
use std::fs::File;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Span {
    /// One part that ends at the target, or at the nearest earlier state that is stored.
    At(Target),
    /// All parts that are needed for the changes since this time, oldest first.
    Since(Timestamp, Discarded),
}

struct OpenStore {
    known: KnownStore,
    /// Or why it cannot be opened.
    reader: anyhow::Result<Box<dyn HistoryStore>>,
    /// Objects that have turned out to be unusable.
    defects: Vec<Defect>,
    /// Why reading a part has failed.
    failure: Option<String>,
}

impl OpenStore {
    fn new(known: KnownStore, reader: anyhow::Result<Box<dyn HistoryStore>>) -> OpenStore {
        OpenStore {
            known,
            reader,
            defects: Vec::new(),
            failure: None,
        }
    }

    async fn query(&mut self, query: &Query, out: &File) -> anyhow::Result<Response> {
        match (&mut self.reader, &self.failure) {
            (_, Some(why)) => bail!("{why}"),
            (Ok(reader), None) => reader.query(query, out).await,
            (Err(error), None) => bail!("{error:#}"),
        }
    }

    async fn survey(&mut self, subject: &Subject, request: &Request, out: &File) -> Outcome {
        let mut question = self.known.question(subject, request);
        question.defects.extend(self.defects.iter().cloned());
        question.lists_parts = true;
        match self.query(&Query::Survey(question), out).await {
            Ok(Response::Inventory(inventory)) => Outcome::Read(inventory),
            Ok(Response::Lineage(_) | Response::Part | Response::Unusable(_)) => {
                Outcome::Failed("its reader did not list it".to_owned())
            }
            Err(error) => Outcome::Failed(describe::error(error)),
        }
    }
}

#[derive(Default)]
pub(super) struct Stored {
    subject: Subject,
    observed: Option<Survivor>,
    stores: Vec<OpenStore>,
    /// The user has named one snapshot.
    file: Option<(StoreLocation, String, Unchecked)>,
    /// The command writes what it reads, so data that may be forged is an error instead of a warning.
    pub refuses_unencrypted: bool,
}

impl Stored {
    pub fn of_location(location: StoreLocation, subject: Subject, unchecked: Unchecked) -> Stored {
        let known = KnownStore {
            scope: Scope::Everything,
            ..named_store(&location)
        };
        Stored {
            subject,
            observed: None,
            file: location.key.clone().map(|key| (location.clone(), key, unchecked)),
            stores: vec![OpenStore::new(known, Ok(Box::new(location)))],
            ..Stored::default()
        }
    }

    pub fn of_cluster(
        backend: &dyn Backend,
        cluster: &KnownCluster,
        objects: &[EtcdBackup],
        subject: Subject,
        image: Option<&str>,
    ) -> Stored {
        let all = ClusterStores::new(&cluster.name, None, &objects.iter().collect::<Vec<_>>());
        let open = |known: &KnownStore| {
            let object = all.access(&known.id).ok()?.object.as_ref()?;
            let known = KnownStore {
                is_origin: true,
                ..known.clone()
            };
            Some(OpenStore::new(known, backend.store(cluster, object, image)))
        };
        Stored {
            subject,
            observed: cluster.observed(),
            stores: all.stores.known.iter().filter_map(open).collect(),
            ..Stored::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.stores.is_empty()
    }

    /// Deletes the pods that have read stores. Later queries start new ones.
    pub async fn close(&mut self) {
        for reader in self.stores.iter_mut().flat_map(|store| &mut store.reader) {
            reader.close().await;
        }
    }

    /// Replaces the content of `out` with an excerpt: the history of the keys in `filter` during `span`.
    pub async fn read(&mut self, filter: &Filter, span: Span, out: &File) -> anyhow::Result<()> {
        let target = match span {
            Span::At(target) => target,
            Span::Since(..) => Target::Latest,
        };
        // The user has named one snapshot, so there is nothing to resolve.
        if let Some((location, key, unchecked)) = &self.file {
            let (id, writer) = (self.subject.anchor(), Writer::new(filter, out.try_clone()?)?);
            return Ok(query::read_file(location, key, id, *unchecked, target, writer).await?);
        }
        if self.stores.is_empty() {
            bail!("there is no EtcdBackup; --source can name backups");
        }

        // A failed read marks one object (`defects`) or its whole store (`failure`) as unusable. The excerpt then
        // starts again, and the resolver chooses among the rest.
        'resolve: loop {
            out.set_len(0)?;
            let History { reads, caveats, unread } = self.resolve(span, &Request::State(target), out).await?;
            if self.refuses_unencrypted && caveats.contains(&Caveat::Unencrypted) {
                bail!("{}. {ALLOW_UNENCRYPTED}", Caveat::Unencrypted);
            }
            for read in reads {
                let store = self.stores.iter_mut().find(|store| store.known.id == read.store);
                let store = store.context("the resolver has named an unknown store")?;
                let query = Query::Read {
                    filter: filter.clone(),
                    cluster_id: read.cluster_id,
                    route: read.route,
                };
                match store.query(&query, out).await {
                    Ok(Response::Part) => continue,
                    // The resolver chose a defective object again. Failing the store prevents an endless loop.
                    Ok(Response::Unusable(defect)) if store.defects.contains(&defect) => {
                        store.failure = Some(defect.cause)
                    }
                    Ok(Response::Unusable(defect)) => {
                        eprintln!("warning: skipped: {}", defect.cause);
                        store.defects.push(defect);
                    }
                    Ok(Response::Inventory(_) | Response::Lineage(_)) => {
                        store.failure = Some("its reader did not read the part".to_owned())
                    }
                    Err(error) => store.failure = Some(describe::error(error)),
                }
                continue 'resolve;
            }

            caveats.iter().for_each(|caveat| eprintln!("warning: {caveat}"));
            unread.iter().for_each(|store| eprintln!("warning: {store}"));
            return Ok(());
        }
    }

    async fn resolve(&mut self, span: Span, request: &Request, out: &File) -> anyhow::Result<History> {
        let surveys = self
            .stores
            .iter_mut()
            .map(|store| store.survey(&self.subject, request, out));
        let outcomes = futures_util::future::join_all(surveys).await;
        let stores = self.stores.iter().zip(&outcomes);
        let sources = Vec::from_iter(stores.map(|(store, outcome)| Source {
            store: &store.known,
            reading: outcome.reading(),
        }));
        let history = match span {
            Span::At(target) => resolver::state(&self.subject, &sources, self.observed, target),
            Span::Since(time, discarded) => resolver::changes(&self.subject, &sources, time, discarded),
        };
        history.map_err(|refusal| anyhow!("{refusal}"))
    }
}
