//! Our server in place of etcd 3.4, 3.5 and 3.6, with and without v2 keys.
//!
//! Invariant: every step either works, or leaves the old cluster whole and logs why.

use super::switch::{Outcome, Switch};
use crate::harness::load::{Load, Target};
use crate::harness::process::Programs;
use crate::harness::report::Report;
use anyhow::Context;
use futures_util::future::join_all;
use nix::sys::signal::Signal;
use std::time::Duration;

const WAITS_FOR_OLD: Outcome = Outcome::Waits("runs 3.4.");
const REFUSES_KEYS: Outcome = Outcome::Exits("v2 keys (/service/config)");

pub async fn suite(programs: &Programs) -> anyhow::Result<bool> {
    let mut report = Report::new("older-versions");
    for has_v2_keys in [false, true] {
        let versions = &["3.4", "3.5", "3.6"][..if has_v2_keys { 2 } else { 3 }];
        let runs = versions.iter().map(|old| there_and_back(programs, old, has_v2_keys));
        for (old, result) in versions.iter().zip(join_all(runs).await) {
            let keys = if has_v2_keys { "with" } else { "without" };
            report.check(&format!("from {old} {keys} v2 keys, and back"), result);
        }
    }
    let (old, newer, restored, minority, later) = tokio::join!(
        single_member(programs, "3.4"),
        single_member(programs, "3.5"),
        restored_snapshot(programs),
        member_is_down(programs),
        run_by_later_version(programs),
    );
    report.check("a single member of 3.4, once its v2 keys are deleted", old);
    report.check("a single member of 3.5, once its v2 keys are deleted", newer);
    report.check("a snapshot of 3.4 on two of three members", restored);
    report.check("from 3.5 on, a member that is down is not waited for", minority);
    report.check("v2 keys in data that etcd 3.7 has run are ignored", later);
    Ok(report.finish())
}

/// Changes one member, joins a new one and changes all, under load. Undoes each step.
async fn there_and_back(programs: &Programs, version: &str, has_v2_keys: bool) -> anyhow::Result<String> {
    let mut switch = Switch::start(programs, version, 3).await?;
    let (old, ours) = (switch.old.clone(), programs.server.clone());
    if has_v2_keys {
        switch.v2("PUT", "service/config", "value=kept").await?;
    }
    switch.fill().await?;
    let access = switch.servers.access();
    let load = Load::start(Target::Fixed(access.clone()), "load/", Duration::from_millis(50))?;
    let (changed, joined) = match (version, has_v2_keys) {
        ("3.4", true) => (REFUSES_KEYS, WAITS_FOR_OLD),
        ("3.4", false) => (WAITS_FOR_OLD, WAITS_FOR_OLD),
        (_, true) => (REFUSES_KEYS, Outcome::Exits("/service/config")),
        (_, false) => (Outcome::Serves, Outcome::Serves),
    };

    switch.change(&[0], &ours, changed).await.context("one member")?;
    switch.change(&[0], &old, Outcome::Serves).await.context("undoing it")?;
    switch.check_whole(has_v2_keys).await?;

    switch.replace(2, &ours, joined).await.context("a new member")?;
    // A restart discards the log before the last snapshot, so the next member receives a snapshot.
    switch.change(&[0, 1], &old, Outcome::Serves).await?;
    switch
        .replace(2, &ours, joined)
        .await
        .context("a new member with a snapshot")?;
    switch.replace(2, &old, Outcome::Serves).await.context("undoing that")?;
    switch.check_whole(has_v2_keys).await?;

    if has_v2_keys {
        switch
            .change(&[0, 1, 2], &ours, REFUSES_KEYS)
            .await
            .context("all members")?;
    } else if version == "3.4" {
        switch.servers.stop(2, Signal::SIGTERM).await?;
        let waits = Outcome::Waits("does not respond");
        switch.change(&[0, 1], &ours, waits).await.context("all but one")?;
    }
    if changed != Outcome::Serves {
        switch
            .change(&[0, 1, 2], &old, Outcome::Serves)
            .await
            .context("undoing all")?;
        switch.check_whole(has_v2_keys).await?;
    }

    if has_v2_keys {
        switch.set_variable("ETCD_V2_DEPRECATION=write-only-drop-data");
    }
    if version == "3.4" {
        switch
            .change(&[0, 1, 2], &ours, Outcome::Serves)
            .await
            .context("all at once")?;
    } else {
        switch.roll(&ours).await.context("all in turn")?;
    }
    switch.wait_for_cluster_version("3.7").await?;
    switch.set_variable("ETCD_V2_DEPRECATION=");

    let way_back = &["3.6", "3.5"][..if version == "3.6" { 1 } else { 2 }];
    for target in way_back {
        switch
            .downgrade(target)
            .await
            .with_context(|| format!("back to {target}"))?;
    }
    load.reset();
    load.wait_for_write(Duration::from_secs(20)).await?;
    let writes = load.stop().await.check(&access).await?;
    switch.check_whole(false).await?;
    switch.servers.stop_all().await?;
    Ok(format!("back through {}; {writes}", way_back.join(" to ")))
}

/// One key is in the snapshot, and one only in the log.
async fn single_member(programs: &Programs, version: &str) -> anyhow::Result<&'static str> {
    let mut switch = Switch::start(programs, version, 1).await?;
    let (old, ours) = (switch.old.clone(), &programs.server);
    switch.v2("PUT", "service/config", "value=kept").await?;
    switch.fill().await?;
    switch.v2("PUT", "service/leader", "value=a").await?;
    let refuses = Outcome::Exits("v2 keys (/service/config, /service/leader)");
    switch.change(&[0], ours, refuses).await?;

    switch.change(&[0], &old, Outcome::Serves).await?;
    // etcd 3.4 stores its applied index only with a v3 write.
    switch.servers.access().client().await?.put("last", "", None).await?;
    switch.v2("GET", "service/leader?quorum=true", "").await?;
    switch.v2("DELETE", "service?recursive=true", "").await?;
    switch.change(&[0], ours, Outcome::Serves).await?;
    switch.check_whole(false).await?;
    switch.servers.stop_all().await?;
    Ok("refused before, and serves afterwards")
}

async fn restored_snapshot(programs: &Programs) -> anyhow::Result<&'static str> {
    let mut switch = Switch::start(programs, "3.4", 3).await?;
    switch.fill().await?;
    switch.restore().await?;
    switch.change(&[0, 1], &programs.server, Outcome::Serves).await?;
    // The cluster version is still 3.4, because one member has never run.
    switch.change(&[0], &programs.server, Outcome::Serves).await?;
    switch.change(&[2], &programs.server, Outcome::Serves).await?;
    switch.check_whole(false).await?;
    switch.servers.stop_all().await?;
    Ok("serves, also after a restart")
}

async fn member_is_down(programs: &Programs) -> anyhow::Result<&'static str> {
    let mut switch = Switch::start(programs, "3.5", 3).await?;
    switch.servers.stop(2, Signal::SIGTERM).await?;
    switch.change(&[0], &programs.server, Outcome::Serves).await?;
    switch.servers.stop_all().await?;
    Ok("serves")
}

/// The cluster version stays at 3.5, and the member's snapshot still has the key.
async fn run_by_later_version(programs: &Programs) -> anyhow::Result<&'static str> {
    let mut switch = Switch::start(programs, "3.5", 3).await?;
    switch.v2("PUT", "service/config", "value=kept").await?;
    switch.fill().await?;
    switch
        .change(&[0], &programs.upstream("etcd")?, Outcome::Serves)
        .await?;
    switch.change(&[0], &programs.server, Outcome::Serves).await?;
    switch.servers.stop_all().await?;
    Ok("serves")
}
