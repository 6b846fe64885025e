//! `quorate volume ...`: runs in a pod that mounts the volume of a stopped member, or in one that only reads a store.

use crate::api::parts::Store;
use crate::backup::jobs::pod;
use crate::backup::recovery::restore;
use crate::backup::recovery::survey::{self, message};
use crate::backup::storage::location::{StoreContext, StoreLocation};
use crate::operator::reconciler::data_dir::{self, DataDir, NewMember, PrivatePorts, RevisionFloor, Users};
use crate::operator::runtime::kubernetes::manifests::cluster_jobs::DAMAGED;
use crate::planner::access::User;
use crate::planner::backup::Provenance;
use crate::planner::cause::abridge;
use crate::planner::resolver::Defect;
use crate::planner::step::RestoreData;
use crate::system::files;
use crate::system::process::Programs;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The pod has a network namespace of its own, and no Service selects it.
const PORTS: PrivatePorts = PrivatePorts {
    client: 12379,
    peer: 12380,
};

/// The result of [`DataCommand::Restore`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Restored {
    /// Nothing is known about the origin of the data.
    Done(String),
    From(Provenance),
    /// Why a retry with the same data is of no use.
    Unusable(Defect),
}

impl Restored {
    fn of(provenance: Option<Provenance>) -> Restored {
        provenance.map_or_else(|| Restored::Done("the data is in place".to_owned()), Restored::From)
    }
}

/// The users that the new data gets.
#[derive(Debug, Clone, clap::Args)]
pub struct UserOptions {
    /// Enable authentication in the data, with the passwords of the mounted login.
    #[arg(long)]
    enable_auth: bool,
    /// Clients are identified by their certificates too.
    #[arg(long)]
    with_certificates: bool,
    /// A client of the spec, in JSON. The operator's other users are deleted.
    #[arg(long)]
    client: Vec<String>,
}

impl UserOptions {
    pub(super) fn arguments(users: &Users) -> Vec<String> {
        let client = |client: &User| format!("--client={}", serde_json::to_string(client).unwrap_or_default());
        let mut arguments = vec!["--enable-auth".to_owned()];
        arguments.extend(users.with_certificates.then(|| "--with-certificates".to_owned()));
        arguments.extend(users.clients.iter().map(client));
        arguments
    }

    fn users(&self) -> Result<Option<Users>, Error> {
        let clients = self.client.iter().map(|text| parse("--client", text));
        let users = Users {
            clients: clients.collect::<Result<_, _>>()?,
            with_certificates: self.with_certificates,
            login: pod::LOGIN.into(),
        };
        Ok(self.enable_auth.then_some(users))
    }
}

/// Work on the volume of a stopped member.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum DataCommand {
    /// Print the end of the write-ahead log.
    Inspect,
    /// Print what can be salvaged from damaged data.
    Salvage,
    /// Make this member the only one of a new cluster that holds everything in its log.
    Recover {
        /// The member's name.
        #[arg(long)]
        name: String,
        /// Its advertised peer URL.
        #[arg(long)]
        peer_url: String,
        /// Token of the new cluster.
        #[arg(long)]
        token: String,
        /// The revision that the key space must exceed.
        #[arg(long)]
        above_revision: i64,
        /// Identifies the recovery, which is done once.
        #[arg(long)]
        mark: String,
        #[command(flatten)]
        users: UserOptions,
    },
    /// Create the data from a backup.
    Restore {
        /// The member's name.
        #[arg(long)]
        name: String,
        /// Its advertised peer URL.
        #[arg(long)]
        peer_url: String,
        /// Token of the new cluster.
        #[arg(long)]
        token: String,
        /// Location of the backup, as in `spec.bootstrap.restore.source`, in JSON.
        #[arg(long)]
        location: Option<String>,
        /// The revision that the key space must exceed.
        #[arg(long)]
        above_revision: Option<i64>,
        /// Increment of all revisions; computed if it is not set.
        #[arg(long)]
        revision_bump: Option<u64>,
        /// Accept a file without a hash at its end.
        #[arg(long)]
        skip_hash_check: bool,
        #[command(flatten)]
        users: UserOptions,
        /// What to restore, as the operator has planned it, in JSON.
        #[arg(long)]
        data: String,
    },
    /// Print what a store holds of a cluster. Needs no volume.
    Search {
        /// Location, as in `spec.destination` of an EtcdBackup, in JSON.
        #[arg(long)]
        location: String,
        /// The question of the resolver, in JSON.
        #[arg(long)]
        selection: String,
    },
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Data(#[from] data_dir::Error),
    #[error(transparent)]
    Backup(#[from] crate::backup::Error),
    #[error(transparent)]
    Message(#[from] message::Error),
    #[error("{0}")]
    Other(String),
}

/// Runs a command on the volume at `root` with `exe` (this program). Returns the result for the operator.
pub async fn run(command: &DataCommand, root: &Path, exe: &Path) -> Result<String, Error> {
    let dir = DataDir {
        root: root.to_owned(),
        programs: Programs::bundled(exe),
    };
    let damaged = DataDir {
        root: DAMAGED.into(),
        ..dir.clone()
    };

    match command {
        DataCommand::Salvage => json(
            &damaged
                .inspect_damage(&Path::new(pod::SPOOL).join("salvage.db"))
                .await?,
        ),
        DataCommand::Inspect => json(&dir.inspect().await?),
        DataCommand::Recover {
            name,
            peer_url,
            token,
            above_revision,
            mark,
            users,
        } => {
            let member = NewMember::new(name, peer_url, token, users.users()?);
            json(&dir.recover(&member, *above_revision, mark, PORTS).await?)
        }
        DataCommand::Restore {
            name,
            peer_url,
            token,
            location,
            above_revision,
            revision_bump,
            skip_hash_check,
            users,
            data,
        } => {
            // An earlier attempt has finished: the directory is complete before it is renamed into place.
            if dir.data().exists() {
                return json(&Restored::of(dir.provenance()?));
            }

            let snapshot = dir.prepare_restore()?;
            let fetched = match parse("--data", data)? {
                RestoreData::Backup(plan) => {
                    restore::execute(&open(location.as_deref().unwrap_or_default())?, &plan, &snapshot).await?
                }
                RestoreData::Salvage { member, expected } => {
                    damaged.fetch_salvaged(&member, &expected, &snapshot).await?
                }
                RestoreData::Empty => Ok(restore::write_empty(&snapshot).await?),
            };
            let fetched = match fetched {
                Ok(fetched) => fetched,
                Err(Defect { key, cause }) => {
                    return json(&Restored::Unusable(Defect {
                        key,
                        // The result must fit into the pod's termination message.
                        cause: abridge(&cause, 2500),
                    }));
                }
            };

            let floor = RevisionFloor {
                above: *above_revision,
                bump: *revision_bump,
            };
            let member = NewMember::new(name, peer_url, token, users.users()?);
            json(&Restored::of(
                dir.restore(&member, &snapshot, fetched, floor, *skip_hash_check)
                    .await?,
            ))
        }
        DataCommand::Search { location, selection } => {
            let question = parse("--selection", selection)?;
            let inventory = survey::run(&open(location)?, &question, Path::new(pod::SPOOL)).await?;
            Ok(message::encode(inventory, &question, message::BYTES_MAX)?)
        }
    }
}

fn json(value: &impl serde::Serialize) -> Result<String, Error> {
    serde_json::to_string(value).map_err(|error| Error::Other(error.to_string()))
}

fn parse<T: for<'a> Deserialize<'a>>(flag: &str, text: &str) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|error| Error::Other(format!("{flag} cannot be read: {error}")))
}

fn open(location: &str) -> Result<StoreLocation, Error> {
    let (store, secrets): (Store, _) = (parse("--location", location)?, pod::MountedSecrets(pod::SECRETS.into()));
    let opened = StoreLocation::open(&store, &secrets, StoreContext::Pod(Path::new(pod::VOLUME)));
    Ok(opened.map_err(crate::backup::Error::from)?)
}
