//! Executes one step of a plan. The preconditions of every step are checked here, right before it acts.
//!
//! A call of `volume` whose result is unused is such a check: it refuses a step that was planned for another volume.
//!
//! Invariants:
//! 1. What guards data is stored before a process can touch it: `started` before the first start, and facts about the
//!    content are cleared before it can change.
//! 2. Membership is changed through the leader, on a member list that was read from it in this step.
//! 3. A voter is removed only while a majority of the remaining voters responds.

use super::etcd;
use super::runtime::{Error, MemberRuntime, MemberVolume, Observer, Runtime};
use super::volume::Refusal;
use crate::etcd_client::{self, Listed, Member, ServerError, Status};
use crate::planner::backup::Provenance;
use crate::planner::resources::template;
use crate::planner::spec::MinorVersion;
use crate::planner::state::{AlarmKind, LastWrite, Origin};
use crate::planner::step::StartMode;
use crate::planner::{ClusterId, MemberId, MemberRef, Step};
use crate::system::clock;
use mutant::Bug;
use std::time::Duration;

/// Executes `step`, or refuses it when a precondition does not hold any more.
pub async fn execute<R: MemberRuntime>(runtime: &mut R, step: &Step) -> Result<(), Error> {
    // The plan is stale if another operator has written the record since it was read.
    runtime.check_record().await?;
    if runtime.observer().desired().is_external() {
        return execute_on_any_cluster(runtime, step).await;
    }

    match step {
        Step::CreateMember { name, create } => {
            if runtime.observer().volume(name).is_some() {
                return Err(Error::refused(format!("a volume named {name} exists")));
            }
            runtime.create_member(name, create).await
        }
        Step::StartMember { member, start } => start_member(runtime, member, start).await,
        Step::StopMember { member } => stop_member(runtime, member).await,
        Step::SuspendMember { member } => {
            volume(runtime, member)?;
            runtime.suspend_member(&member.name).await
        }
        Step::FenceMember { member } => {
            volume(runtime, member)?;
            runtime.check_volume(&member.name).await?;
            runtime.check_program().await?;
            runtime.check_restart(&member.name, &StartMode::Fenced).await?;
            runtime.stop_member(&member.name).await?;
            start_member(runtime, member, &StartMode::Fenced).await
        }
        Step::Release { retained, .. } => {
            for (member, last_write) in retained {
                record_last_write(runtime, member, *last_write).await;
            }
            execute_on_any_cluster(runtime, step).await
        }
        Step::RestartMember {
            member,
            template: planned,
            is_forced,
            displaces,
            ..
        } => {
            volume(runtime, member)?;
            runtime.check_volume(&member.name).await?;
            if *planned != template(&runtime.observer().desired()) {
                return Err(Error::refused("the spec changed after planning"));
            }
            runtime.check_program().await?;

            // A forced restart must end the process, so a resize cannot take its place.
            if *is_forced {
                runtime.check_restart(&member.name, &StartMode::Resume).await?;
            } else if runtime.resize_in_place(&member.name).await? {
                return Ok(());
            }

            if let Some(learner) = displaces {
                runtime.stop_member(learner).await?;
            }
            runtime.stop_member(&member.name).await?;
            start_member(runtime, member, &StartMode::Resume).await
        }
        Step::RevokeCredentials { token } => runtime.revoke_credentials(token).await,
        Step::AddLearner { member, peer_url } => add_learner(runtime, member, peer_url).await,
        Step::Promote { member } => {
            volume(runtime, member)?;
            let id = known_id(member)?;
            // etcd would promote a learner that died after it had caught up.
            call(runtime, &member.name).await?.status().await?;
            Ok(leader(runtime).await?.0.promote(id.0).await?)
        }
        Step::RemoveMember { id, name, learner } => remove_member(runtime, *id, name, *learner).await,
        Step::RetireMember { member } => {
            volume(runtime, member)?;
            // The planner has seen that the member list no longer has this member. A leader confirms that, if one
            // responds.
            if let (Some(id), Ok((leader, _))) = (member.id, leader(runtime).await)
                && leader.members().await?.iter().any(|listed| listed.id == id.0)
            {
                return Err(Error::refused(format!("the member list still contains {id}")));
            }
            runtime.retire_member(&member.name).await
        }
        Step::InspectLog { member } => {
            let mut volume = stopped_volume(runtime, member).await?;
            match runtime.inspect_data(&member.name).await {
                Ok(log) => volume.state.log = Some(log),
                // A member can run with damage that it has not read yet.
                Err(Error::Damaged(why)) => volume.state.refused = Some(Refusal::Corrupt(why)),
                Err(error) => return Err(error),
            }
            runtime.save_volume(&member.name, volume.state).await
        }
        Step::InspectDamage { member } => {
            let mut volume = volume(runtime, member)?;
            volume.state.salvage = Some(runtime.inspect_damage(&member.name).await?);
            runtime.save_volume(&member.name, volume.state).await
        }
        Step::RecoverQuorum {
            survivor,
            cluster_id,
            above_revision,
            hash,
        } => {
            let volume = stopped_volume(runtime, survivor).await?;
            if let (Some(expected), Some(found)) = (cluster_id, volume.state.cluster_id)
                && *expected != found
            {
                return Err(Error::refused(format!(
                    "its data belongs to cluster {found}, not {expected}"
                )));
            }
            recover_quorum(runtime, &survivor.name, volume, *cluster_id, *above_revision, hash).await
        }
        Step::PointService { name, to_new_members } => runtime.route_clients(name, *to_new_members).await,
        Step::ExpandVolume { member, bytes } => {
            volume(runtime, member)?;
            runtime.check_volume(&member.name).await?;
            runtime.expand_volume(&member.name, *bytes).await
        }
        _ => execute_on_any_cluster(runtime, step).await,
    }
}

/// The steps that need only etcd's API. They are all that an external cluster permits.
async fn execute_on_any_cluster<R: Runtime>(runtime: &mut R, step: &Step) -> Result<(), Error> {
    match step {
        // This step only persists the journal, which the reconciler has done already.
        Step::Record { .. } => Ok(()),
        Step::MoveLeader { from, to } => {
            volume(runtime, to)?;
            let (leader, status) = leader(runtime).await?;
            if status.member_id != from.0 {
                return Err(Error::refused(format!(
                    "member {:x} is the leader now",
                    status.member_id
                )));
            }
            Ok(leader.move_leader(known_id(to)?.0).await?)
        }
        Step::Compact { revision } => match leader(runtime).await?.0.compact(*revision, true).await {
            Err(error) if error.is_compacted() => Ok(()),
            other => Ok(other?),
        },
        Step::Defragment { member, .. } => {
            volume(runtime, member)?;
            Ok(call(runtime, &member.name).await?.defragment().await?)
        }
        Step::DisarmAlarm { member, kind } => {
            let kind = match kind {
                AlarmKind::NoSpace => etcd_client::Alarm::NoSpace,
                AlarmKind::Corrupt => etcd_client::Alarm::Corrupt,
            };
            Ok(leader(runtime).await?.0.disarm(member.0, kind).await?)
        }
        Step::EnableDowngrade { to } => {
            let (leader, status) = leader(runtime).await?;
            match running_downgrade(&status) {
                Some(running) if running == *to => Ok(()),
                _ => Ok(leader.downgrade(Some(to.to_string())).await?),
            }
        }
        Step::CancelDowngrade { to } => {
            let (leader, status) = leader(runtime).await?;
            match running_downgrade(&status) {
                Some(running) if running == *to => Ok(leader.downgrade(None).await?),
                _ => Ok(()),
            }
        }
        Step::Release { delete_data, .. } => {
            let is_external = runtime.observer().desired().is_external();
            runtime.release(*delete_data && !is_external).await
        }
        _ => Err(Error::refused("the operator does not run the members of this cluster")),
    }
}

fn running_downgrade(status: &Status) -> Option<MinorVersion> {
    MinorVersion::parse(status.downgrade.as_deref()?)
}

/// The recorded volume of a member, if it is the one that the step was planned for.
fn volume<R: Runtime>(runtime: &R, member: &MemberRef) -> Result<MemberVolume, Error> {
    let volume = runtime
        .observer()
        .volume(&member.name)
        .ok_or_else(|| Error::refused("it has no volume"))?;
    if volume.uid != member.volume {
        return Err(Error::refused(format!(
            "its volume is now {}, not {}",
            volume.uid, member.volume
        )));
    }
    match (volume.state.member_id, member.id) {
        (Some(found), Some(planned)) if found != planned => {
            Err(Error::refused(format!("it is member {found}, not {planned}")))
        }
        _ => Ok(volume),
    }
}

/// As [`volume`], and no process uses it.
async fn stopped_volume<R: MemberRuntime>(runtime: &mut R, member: &MemberRef) -> Result<MemberVolume, Error> {
    let volume = volume(runtime, member)?;
    runtime.check_volume(&member.name).await?;
    if runtime.is_running(&member.name).await? {
        return Err(Error::refused(format!("{} is running", member.name)));
    }
    Ok(volume)
}

fn known_id(member: &MemberRef) -> Result<MemberId, Error> {
    member
        .id
        .ok_or_else(|| Error::refused(format!("the member id of {} is not known", member.name)))
}

async fn call<R: Runtime>(runtime: &R, member: &str) -> Result<Member, Error> {
    let endpoint = runtime
        .observer()
        .endpoints()
        .get(member)
        .ok_or_else(|| Error::refused(format!("{member} does not respond")))?;
    Ok(runtime.observer().connections().member(endpoint).await?)
}

async fn leader<R: Runtime>(runtime: &R) -> Result<(Member, Status), Error> {
    etcd::leader(
        &runtime.observer().connections(),
        runtime.observer().endpoints().values(),
    )
    .await
}

async fn start_member<R: MemberRuntime>(runtime: &mut R, member: &MemberRef, start: &StartMode) -> Result<(), Error> {
    let MemberVolume { mut state, .. } = volume(runtime, member)?;
    runtime.check_volume(&member.name).await?;
    match start {
        StartMode::Resume | StartMode::Fenced if !state.wrote => {
            return Err(Error::refused("the member has no data to resume from"));
        }
        StartMode::New { .. } if !matches!(state.origin, Origin::Initial { .. }) => {
            return Err(Error::refused("the member is not one of the initial members"));
        }
        StartMode::New { .. } | StartMode::Join { .. } if state.wrote => {
            return Err(Error::refused("its data directory is not empty"));
        }
        StartMode::Resume | StartMode::Fenced | StartMode::New { .. } | StartMode::Join { .. } => {}
    }

    // Only a response of the member shows that lost data has returned.
    let was_lost = state.lost;
    state.invalidate_content();
    (state.started, state.lost) = (true, was_lost);
    runtime.start_member(&member.name, start, state).await
}

async fn stop_member<R: MemberRuntime>(runtime: &mut R, member: &MemberRef) -> Result<(), Error> {
    let MemberVolume { mut state, .. } = volume(runtime, member)?;
    let desired = runtime.observer().desired();
    if desired.deleting.is_some() || desired.replicas == 0 {
        state.stopped = Some(runtime.observer().now());
        // The volume may be gone already, which must not delay the deletion.
        if let Err(error) = runtime.save_volume(&member.name, state).await {
            tracing::warn!(member = member.name, %error, "cannot record when the member was stopped");
        }
    }
    runtime.stop_member(&member.name).await
}

/// A failure must not delay the deletion. A later restore then reports that it may lack writes.
async fn record_last_write<R: MemberRuntime>(runtime: &mut R, member: &str, last_write: LastWrite) {
    let Some(MemberVolume { mut state, .. }) = runtime.observer().volume(member) else {
        return;
    };
    state.last_write = Some(last_write);
    if let Err(error) = runtime.save_volume(member, state).await {
        tracing::warn!(member, %error, "cannot record the last revision with the volume");
    }
}

async fn add_learner<R: MemberRuntime>(runtime: &mut R, member: &MemberRef, peer_url: &str) -> Result<(), Error> {
    let MemberVolume { mut state, .. } = volume(runtime, member)?;
    runtime.check_volume(&member.name).await?;
    let (leader, status) = leader(runtime).await?;
    leader.linearizable().await?;
    let url = peer_url.to_owned();
    let found = leader
        .members()
        .await?
        .into_iter()
        .find(|listed| listed.peer_urls.contains(&url));
    let listed = match found {
        Some(listed) => listed,
        None => add_when_connected(&leader, &url).await?,
    };
    state.member_id = Some(MemberId(listed.id));
    state.cluster_id = Some(status.cluster_id);
    runtime.save_volume(&member.name, state).await
}

/// etcd refuses new members until all voters have been connected for five seconds (`HealthInterval` of its server).
/// This is so after each member that joined, and no failure.
async fn add_when_connected(leader: &Member, url: &str) -> Result<Listed, etcd_client::Error> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let added = leader
            .add(&[url.to_owned()], !mutant::planted(Bug::AddMembersAsVoters))
            .await;
        match added {
            Err(error) if attempts < 7 && error.is(ServerError::UnhealthyCluster) => {
                clock::sleep(Duration::from_secs(1)).await;
            }
            other => return other,
        }
    }
}

/// Removes a member from the member list. Succeeds if the member is gone already, so that the step can be retried.
async fn remove_member<R: MemberRuntime>(
    runtime: &mut R,
    id: MemberId,
    name: &str,
    learner: bool,
) -> Result<(), Error> {
    let (leader, _) = leader(runtime).await?;
    // After this read, the leader's member list is current.
    leader.linearizable().await?;
    let members = leader.members().await?;
    let Some(target) = members.iter().find(|listed| listed.id == id.0) else {
        return Ok(());
    };
    // A promotion that has timed out can still commit. The plan has then not considered the quorum.
    if learner && !target.is_learner {
        return Err(Error::refused(format!("{name} has become a voter")));
    }

    // Without a responding majority among the remaining voters, the removal would cost the quorum.
    if !learner {
        let remaining: Vec<u64> = members
            .iter()
            .filter(|listed| !listed.is_learner && listed.id != id.0)
            .map(|listed| listed.id)
            .collect();
        let responding = etcd::count_followers(
            &runtime.observer().connections(),
            runtime.observer().endpoints().values(),
            &remaining,
        )
        .await;
        if responding < remaining.len() / 2 + 1 {
            return Err(Error::refused(format!(
                "only {responding} of the {} remaining voters respond",
                remaining.len()
            )));
        }
    }

    runtime.drain_clients(name).await;
    match leader.remove(id.0).await {
        Err(error) if error.is(ServerError::MemberNotFound) => Ok(()),
        other => Ok(other?),
    }
}

/// Makes the survivor the only member of a new cluster that holds everything in its log.
async fn recover_quorum<R: MemberRuntime>(
    runtime: &mut R,
    survivor: &str,
    volume: MemberVolume,
    cluster_id: Option<ClusterId>,
    above_revision: i64,
    hash: &str,
) -> Result<(), Error> {
    let mut state = volume.state;
    // An earlier attempt has finished this recovery.
    if state.recovered.as_deref() == Some(hash) {
        return Ok(());
    }
    // The data is changed in place, so it must be intact. `InspectLog` sets `log` only if it finds no damage.
    if state.log.is_none() {
        return Err(Error::refused(format!("the data of {survivor} has not been read yet")));
    }

    // If the recovery is abandoned halfway, no member may start on its partial data.
    state.recovering = Some(hash.to_owned());
    runtime.save_volume(survivor, state.clone()).await?;
    if let Some(recovered) = runtime.recover_data(survivor, above_revision, hash).await? {
        state.provenance = Some(Provenance {
            source: format!("the surviving member {survivor}"),
            cluster_id: cluster_id.map(|id| id.to_string()),
            revision: recovered.revision,
            start_revision: recovered.start_revision,
            ..Provenance::default()
        });
    }

    // The member has a new identity, which its next response reports.
    (state.member_id, state.cluster_id) = (None, None);
    state.invalidate_content();
    state.recovered = Some(hash.to_owned());
    runtime.save_volume(survivor, state).await
}
