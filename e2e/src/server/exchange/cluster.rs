//! Three data directories moved to the other program and back: members, leases, users, roles and alarms must be the same on
//! every member.

use super::{Content, Implementation, compare, fill, read_content};
use crate::harness::access::Access;
use crate::harness::servers::Servers;
use anyhow::{Context, bail};
use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, LeaseTimeToLiveOptions, Permission, PermissionType, PutOptions,
};
use std::path::Path;

/// Names and passwords.
const ROOT: (&str, &str) = ("root", "root password");
const READER: (&str, &str) = ("reader", "reader password");

/// Runs the other program on all directories, and then the first one again. Each of them writes to them.
pub(super) async fn exchange(from: &Implementation, to: &Implementation, directory: &Path) -> anyhow::Result<String> {
    let programs = vec![from.server.clone(); 3];
    let mut servers = Servers::new(directory, &programs, &["--snapshot-count=100"])?;
    servers.start_all().await?;
    fill(&servers.access()).await?;
    create_users(&mut servers.access().client().await?).await?;
    servers.user = Some(ROOT);
    let mut comparison = String::new();
    for program in [&to.server, &from.server] {
        let (before, state) = raise_alarm(&servers.access()).await?;
        servers.stop_all().await?;
        for n in 0..servers.members.len() {
            servers.set_program(n, program);
        }
        servers.start_all().await?;
        let access = servers.access();
        let with_program = || format!("with {}", program.display());
        // Afterwards every member has applied all entries from before the restart.
        access.check_equal_hashes().await.with_context(with_program)?;
        for endpoint in &access.endpoints {
            let mut client = access.client_at(endpoint).await?;
            let found = describe_state(&mut client).await.with_context(with_program)?;
            if found != state {
                bail!("{}: {endpoint} has {found:#?} instead of {state:#?}", with_program());
            }
        }
        let after = read_content(&access, Some(before.revision)).await?;
        comparison = compare(&before, &after).with_context(with_program)?;
        check_permissions(&access).await.with_context(with_program)?;
        fill(&access).await.with_context(with_program)?;
    }
    servers.stop_all().await?;
    Ok(comparison)
}

async fn create_users(client: &mut Client) -> anyhow::Result<()> {
    client.role_add("root").await?;
    client.role_add("read-keys").await?;
    let keys = Permission::new(PermissionType::Read, "key/").with_prefix();
    client.role_grant_permission("read-keys", keys).await?;
    for (user, role) in [(ROOT, "root"), (READER, "read-keys")] {
        client.user_add(user.0, user.1, None).await?;
        client.user_grant_role(user.0, role).await?;
    }
    client.auth_enable().await?;
    Ok(())
}

/// Creates a lease with keys and an alarm that forbids writes. Returns the content and the state afterwards.
async fn raise_alarm(access: &Access) -> anyhow::Result<(Content, Vec<String>)> {
    let mut client = access.client().await?;
    let lease = client.lease_grant(7200, None).await?.id();
    for key in ["held/a", "held/b"] {
        let options = PutOptions::new().with_lease(lease);
        client.put(key, "", Some(options)).await?;
    }
    let member = client.member_list().await?.members().last().context("no members")?.id();
    let mut options = AlarmOptions::new();
    options.with_member(member);
    client
        .alarm(AlarmAction::Activate, AlarmType::Nospace, Some(options))
        .await?;
    Ok((read_content(access, None).await?, describe_state(&mut client).await?))
}

/// Members, leases, users, roles and alarms, one a line.
async fn describe_state(client: &mut Client) -> anyhow::Result<Vec<String>> {
    let mut state = Vec::new();
    for member in client.member_list().await?.members() {
        let (peer, clients) = (member.peer_urls(), member.client_urls());
        state.push(format!(
            "member {:x} {} {peer:?} {clients:?}",
            member.id(),
            member.name()
        ));
    }
    for lease in client.leases().await?.leases() {
        let options = LeaseTimeToLiveOptions::new().with_keys();
        let lease = client.lease_time_to_live(lease.id(), Some(options)).await?;
        let mut keys = lease.keys().to_vec();
        keys.sort();
        state.push(format!(
            "lease {:x} for {} s: {keys:?}",
            lease.id(),
            lease.granted_ttl()
        ));
    }
    for user in client.user_list().await?.users() {
        state.push(format!(
            "user {user}: {:?}",
            client.user_get(user.as_str()).await?.roles()
        ));
    }
    for role in client.role_list().await?.roles() {
        let permissions = client.role_get(role.as_str()).await?.permissions();
        state.push(format!("role {role}: {permissions:?}"));
    }
    let alarms = client.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    for alarm in alarms.alarms() {
        state.push(format!("alarm {:?} of {:x}", alarm.alarm(), alarm.member_id()));
    }
    state.sort();
    Ok(state)
}

/// Checks that the alarm forbids writes until it is disarmed, and that the reader can only read its own keys.
async fn check_permissions(access: &Access) -> anyhow::Result<()> {
    let mut root = access.client().await?;
    expect_error(root.put("full", "", None).await, "database space exceeded")?;
    let mut reader = access.clone().with_user(READER.0, READER.1).client().await?;
    reader.get("key/001", None).await?;
    expect_error(reader.get("t/1", None).await, "permission denied")?;
    let alarms = root.alarm(AlarmAction::Get, AlarmType::None, None).await?;
    for alarm in alarms.alarms() {
        let mut options = AlarmOptions::new();
        options.with_member(alarm.member_id());
        root.alarm(AlarmAction::Deactivate, alarm.alarm(), Some(options))
            .await?;
    }
    expect_error(reader.put("key/001", "", None).await, "permission denied")
}

fn expect_error<T>(result: Result<T, etcd_client::Error>, expected: &str) -> anyhow::Result<()> {
    match result {
        Ok(_) => bail!("a call succeeded instead of failing with {expected:?}"),
        Err(error) if error.to_string().contains(expected) => Ok(()),
        Err(error) => Err(error).context(format!("expected the error {expected:?}")),
    }
}
