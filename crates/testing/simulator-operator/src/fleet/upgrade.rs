//! The operator's default image changes to three bad ones and then to a good one, while the operator is killed again and again.

use super::{MINUTE, create_clusters, run};
use crate::api::object::text;
use crate::checks::{Invariant, Violation};
use crate::convergence::{self, CONVERGENCE_TIMEOUT};
use crate::kubernetes::container;
use crate::operators::OperatorDeployment;
use crate::world::{self, World};
use quorate::system::clock;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const BAD_IMAGES: [&str; 3] = [
    "quorate-server:missing",
    "quorate-server:crashes-after-0",
    "quorate-server:crashes-after-120",
];
const GOOD_IMAGE: &str = "quorate-server:2";
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Upgrade {
    pub clusters: usize,
    /// For each bad image, the number of clusters in which a member got it.
    pub harmed: Vec<usize>,
    /// Simulated time until all members ran the good image.
    pub time: Duration,
}

impl std::fmt::Display for Upgrade {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (image, harmed) in BAD_IMAGES.iter().zip(&self.harmed) {
            writeln!(f, "{image} reached {harmed} of {} clusters", self.clusters)?;
        }
        write!(
            f,
            "{GOOD_IMAGE} reached all after {} simulated minutes",
            self.time.as_secs() / 60
        )
    }
}

/// A quarter of the clusters have a single member.
pub fn upgrade(clusters: usize) -> Result<Upgrade, Vec<Violation>> {
    run(move |world, operators| async move {
        world.update(|state| world::add_nodes(&mut state.store, world::NODES + 1..=clusters / 20));
        world.lock().kubernetes.clients_stopped = true;
        let spec = |replicas: u32| json!({"replicas": replicas, "tls": {"insecure": true}});
        create_clusters(&world, "single", clusters / 4, &spec(1))?;
        create_clusters(&world, "three", clusters - clusters / 4, &spec(3))?;
        convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
        let mut harmed = Vec::new();
        for image in BAD_IMAGES {
            eprintln!("trying {image}");
            harmed.push(try_bad_image(&world, &operators, image).await?);
        }
        eprintln!("trying {GOOD_IMAGE}");
        let start = clock::now();
        operators.restart(Some(GOOD_IMAGE));
        clock::sleep(MINUTE * 7).await;
        operators.kill();
        while !clusters_with(&world, |image| image != GOOD_IMAGE).is_empty() {
            if clock::since(start) > MINUTE * 600 {
                return Err(Violation::new(
                    Invariant::Converges,
                    "the good image has not reached all clusters",
                ));
            }
            clock::sleep(POLL_INTERVAL).await;
        }
        convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
        Ok(Upgrade {
            clusters,
            harmed,
            time: clock::since(start),
        })
    })
}

/// Watches the image for twelve minutes, which is more than twice the soak time.
async fn try_bad_image(world: &World, operators: &OperatorDeployment, image: &str) -> Result<usize, Violation> {
    operators.restart(Some(image));
    let mut harmed = BTreeSet::new();
    for poll in 0..144 {
        if [4, 24, 80].contains(&poll) {
            operators.kill();
        }
        clock::sleep(POLL_INTERVAL).await;
        harmed.extend(clusters_with(world, |used| used == image));
    }
    if harmed.len() > 1 || harmed.iter().any(|name| name.starts_with("single")) {
        return Err(Violation::new(
            Invariant::Converges,
            format!("{image} has reached {harmed:?}"),
        ));
    }
    for (key, cluster) in world.lock().store.list("etcdclusters", None) {
        let mut conditions = cluster["status"]["conditions"].as_array().into_iter().flatten();
        if !conditions.any(|condition| condition["type"] == "UpdateHalted") {
            let message = format!(
                "{key} does not report the halt of {image}: {}",
                cluster["status"]["plan"]
            );
            return Err(Violation::new(Invariant::Converges, message));
        }
    }
    Ok(harmed.len())
}

/// The clusters in which a member has such an image.
fn clusters_with(world: &World, matches: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let pods = world.lock().store.list("pods", None).into_iter();
    let members = pods.filter(|(_, pod)| pod["metadata"]["labels"]["quorate.dev/role"] == "member");
    members
        .filter(|(_, pod)| matches(text(container(pod), "/image")))
        .map(|(key, _)| key.namespace)
        .collect()
}
