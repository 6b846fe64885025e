//! Starts a world from the database of a previous cluster, as `etcdutl snapshot restore` does.
//!
//! Its keys are in no log, so a member that gets the log from its start instead of a snapshot lacks them. So does
//! the outsider, which is empty or restored from another snapshot. It must not apply a later entry to its own data.

use std::collections::BTreeMap;
use std::error::Error;

use ctl::snapshot::{Identity, new_cluster};
use disk::{Disk, File, MemoryDisk, Open};
use prost::Message as _;
use proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use replica::{Config, Input, Proposal, Replica, Start, state_machine};

use super::forced::tick;
use super::{TOKEN, World, uptime};

impl World {
    /// Fills the empty disks of the first members, whose peer URLs are given by name.
    pub(super) fn restore_members(&mut self, urls: &BTreeMap<String, Vec<String>>) -> Result<(), Box<dyn Error>> {
        let config = self.replica_config(self.membership.1[0].id).ok_or("no member")?;
        let writes = requests(self.config.restored_keys, "value");
        let database = self.previous_database(&config, &writes)?;
        for request in &writes {
            self.oracle.model.apply(request);
        }
        self.oracle.restore(urls.len() as u64);
        self.stats.count_fault("restored cluster");

        let cluster: Vec<String> = urls.iter().map(|(name, urls)| format!("{name}={}", urls[0])).collect();
        let mut outsider_database = None;
        if let Some(outsider) = self.config.outsider {
            self.stats.count_fault("member with other restored data");
            self.outsider = Some(self.membership.1[0].id);
            if outsider.keys > 0 {
                outsider_database = Some(self.previous_database(&config, &requests(outsider.keys, "other"))?);
            }
        }

        for (id, member) in &self.members {
            let is_outsider = self.outsider == Some(*id);
            let own = if is_outsider {
                outsider_database.as_ref()
            } else {
                Some(&database)
            };
            let Some(database) = own else { continue };
            let identity = Identity::from_flags(&member.name, &cluster.join(","), TOKEN, &urls[&member.name][0])?;
            restore(&member.disk, database, &identity, &config)?;
        }
        Ok(())
    }

    /// Whether a member that has applied the log up to this entry still has the outsider's data. The model does not
    /// describe that data.
    pub(crate) fn has_other_data(&self, id: u64, applied: u64) -> bool {
        self.outsider == Some(id) && applied <= self.config.members as u64
    }

    /// Whether the process of a member accepts clients. Other members than the outsider do so from their start.
    pub(crate) fn serves_clients(&self, id: u64) -> bool {
        let process = self.members.get(&id).and_then(|member| member.process.as_ref());
        process.is_some_and(|process| process.is_published || self.outsider != Some(id))
    }

    /// Writes to a single member, and returns its database.
    fn previous_database(&mut self, like: &Config, writes: &[InternalRaftRequest]) -> Result<Vec<u8>, Box<dyn Error>> {
        let members = BTreeMap::from([(like.name.clone(), vec!["http://previous:2380".to_owned()])]);
        let token = TOKEN.to_owned();
        let config = Config {
            start: Start::New { members, token },
            ..like.clone()
        };
        let disk = MemoryDisk::new(self.random.any());
        let (mut replica, mut writer) = Replica::open(disk.clone(), config, uptime(0))?;
        for _ in 0..4 * like.election_ticks {
            tick(&mut replica, &mut writer)?;
        }

        for request in writes {
            let request = InternalRaftRequest {
                id: replica.ids().next(),
                ..request.clone()
            };
            let proposal = Proposal::new(request.id, request.encode_to_vec().into());
            replica.feed(Input::Propose(proposal), uptime(0))?;
            tick(&mut replica, &mut writer)?;
        }

        // This commits the database.
        replica.feed(Input::TakeSnapshot, uptime(0))?;
        tick(&mut replica, &mut writer)?;
        let file = disk.open(&like.database(), Open::Read)?;
        let mut database = vec![0; file.len()? as usize];
        file.read_exact_at(&mut database, 0)?;
        Ok(database)
    }
}

fn requests(keys: u64, value: &'static str) -> Vec<InternalRaftRequest> {
    let put = |n| InternalRaftRequest {
        put: Some(PutRequest {
            key: format!("restored/{n}").into(),
            value: value.into(),
            ..PutRequest::default()
        }),
        ..InternalRaftRequest::default()
    };
    (0..keys).map(put).collect()
}

fn restore(disk: &MemoryDisk, database: &[u8], identity: &Identity, config: &Config) -> Result<(), Box<dyn Error>> {
    let (snap_dir, path) = (config.snap_dir(), config.database());
    disk.create_dir_all(&snap_dir)?;
    disk.open(&path, Open::CreateNew)?.write_all_at(database, 0)?;

    let file = state_machine::File::open(disk.clone(), &path, config.state.backend.file.clone())?;
    let mut write = file.write()?;
    new_cluster::replace_members(&mut write, identity)?;
    write.commit()?;

    new_cluster::write_log(disk, identity, &snap_dir, &config.wal_dir())?;
    snap_dir.ancestors().try_for_each(|dir| disk.sync_dir(dir))?;
    Ok(())
}
