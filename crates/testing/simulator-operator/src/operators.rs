//! The processes of the operator, which are replaced as a Deployment replaces its pods.

use crate::api::service::Service;
use crate::faults::Caller;
use crate::world::{SimEnvironment, World};
use kube::Client;
use quorate::operator::controller::guard::Guard;
use quorate::operator::controller::{Options, run_in};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tower::Layer as _;

const NAMESPACE: &str = "quorate-system";
/// Of another release of the operator.
const OTHER_NAMESPACE: &str = "quorate-two";
pub const MAX_CONCURRENT_BACKUPS: usize = 3;

pub struct OperatorDeployment {
    world: World,
    state: Mutex<DeploymentState>,
}

struct DeploymentState {
    processes: Vec<OperatorProcess>,
    started: Caller,
    server_image: String,
}

struct OperatorProcess {
    namespace: &'static str,
    caller: Caller,
    task: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl OperatorDeployment {
    pub fn new(world: World) -> OperatorDeployment {
        let state = DeploymentState {
            processes: Vec::new(),
            started: 0,
            server_image: "quorate-server:1".to_owned(),
        };
        OperatorDeployment {
            world,
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, DeploymentState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn start_process(&self) {
        self.start_process_in(NAMESPACE);
    }

    /// Installs another release of the operator, with another server image.
    pub fn start_other_release(&self) {
        self.start_process_in(OTHER_NAMESPACE);
    }

    fn start_process_in(&self, namespace: &'static str) {
        let mut state = self.state();
        state.started += 1;
        let caller = state.started;
        let image = match namespace {
            OTHER_NAMESPACE => "quorate-server:other",
            _ => &state.server_image,
        };
        let options = options(caller, namespace, image);
        self.world.log(&format!("operator {caller} starts"));
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(run_process(self.world.clone(), caller, options, stopped));
        state.processes.push(OperatorProcess {
            namespace,
            caller,
            task,
            stop,
        });
    }

    /// Replaces processes that crashed or exited.
    pub fn replace_stopped(&self) {
        let mut stopped = Vec::new();
        self.state().processes.retain(|process| {
            let crashed = self.world.has_crashed(process.caller);
            if crashed {
                process.task.abort();
            }
            let keep = !crashed && !process.task.is_finished();
            if !keep {
                stopped.push(process.namespace);
            }
            keep
        });
        for namespace in stopped {
            self.start_process_in(namespace);
        }
    }

    /// Ends all processes at once, without releasing the lease.
    pub fn kill(&self) {
        let callers: Vec<Caller> = self.state().processes.iter().map(|process| process.caller).collect();
        self.world.lock().faults.crashed.extend(callers);
    }

    /// Stops all processes gracefully; their replacements use another server image, if one is given.
    pub fn restart(&self, server_image: Option<&str>) {
        let mut state = self.state();
        if let Some(image) = server_image {
            image.clone_into(&mut state.server_image);
        }
        for process in &state.processes {
            let _ = process.stop.send(true);
        }
    }
}

async fn run_process(world: World, caller: Caller, options: Options, stopped: watch::Receiver<bool>) {
    let environment = Arc::new(SimEnvironment {
        world: world.clone(),
        caller,
    });
    let service = Service {
        world: world.clone(),
        caller,
    };
    let connect = move |guard: Guard| Ok(Client::new(guard.layer(service.clone()), NAMESPACE));
    let namespace = options.operator_namespace.clone().unwrap_or_default();
    if let Err(error) = run_in(options, environment, connect, namespace, stopped).await {
        world.log(&format!("operator {caller} exits: {error}"));
    }
}

fn options(caller: Caller, namespace: &str, server_image: &str) -> Options {
    Options {
        namespace: Vec::new(),
        image: "quorate:1".to_owned(),
        server_image: server_image.to_owned(),
        etcd_repository: "registry.k8s.io/etcd".to_owned(),
        cluster_domain: Some("cluster.local".to_owned()),
        resync_seconds: 15,
        max_concurrent_backups: MAX_CONCURRENT_BACKUPS,
        update_soak_seconds: 300,
        metrics_address: String::new(),
        leader_elect: true,
        lease_name: "quorate".to_owned(),
        operator_namespace: Some(namespace.to_owned()),
        client_namespaces: Vec::new(),
        identity: Some(format!("op{caller}")),
    }
}
