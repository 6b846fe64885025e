//! Previews of plans, as `quorate plan` makes them. The client rejects every write, so a preview that writes fails.

use crate::api::service::Service;
use crate::faults::USER;
use crate::world::{SimEnvironment, World};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client};
use quorate::api::EtcdCluster;
use quorate::operator::controller::guard::Guard;
use quorate::operator::controller::lease::Gate;
use quorate::operator::reconciler::preview::preview;
use quorate::operator::runtime::kubernetes::{KubernetesObserver, Settings};
use serde_json::Value;
use std::sync::Arc;
use tower::Layer as _;

/// Compares the steps to a changed spec, and what follows them, with `expected`.
pub async fn check(
    world: &World,
    namespace: &str,
    cluster: &str,
    change: &Value,
    expected: &[&str],
) -> Result<(), String> {
    let found = steps(world, namespace, cluster, change).await?;
    if found == expected {
        Ok(())
    } else {
        Err(format!("the plan is: {}", found.join(" ")))
    }
}

async fn steps(world: &World, namespace: &str, cluster: &str, change: &Value) -> Result<Vec<String>, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let world = world.clone();
    let service = Service {
        world: world.clone(),
        caller: USER,
    };
    let guard = Guard::new(Gate::default(), Arc::default());
    let client = Client::new(guard.layer(service), namespace);
    let clusters: Api<EtcdCluster> = Api::namespaced(client.clone(), namespace);
    let live = clusters.get(cluster).await.map_err(|error| text(&error))?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let pods = pods.list(&ListParams::default()).await.map_err(|error| text(&error))?;
    let settings = Settings::from_members(&live, &pods.items);

    let mut changed = serde_json::to_value(&live).map_err(|error| text(&error))?;
    for (field, value) in change.as_object().into_iter().flatten() {
        changed["spec"][field] = value.clone();
    }
    let changed: EtcdCluster = serde_json::from_value(changed).map_err(|error| text(&error))?;
    let changed = Arc::new(changed);
    let environment = Arc::new(SimEnvironment { world, caller: USER });
    let mut observer = KubernetesObserver::new(client, Arc::clone(&changed), Arc::new(settings), environment);
    observer.update(changed, Vec::new()).map_err(|error| text(&error))?;
    let plan = preview(&mut observer).await.map_err(|error| text(&error))?;
    let steps = plan.steps.iter().map(|step| step.step.to_owned());
    Ok(steps.chain([format!("{:?}", plan.end)]).collect())
}
