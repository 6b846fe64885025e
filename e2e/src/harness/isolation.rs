//! Namespaces for single tests: etcd's tests use fixed ports, and their servers leave the process group of the test.

use std::ffi::OsStr;
use tokio::process::Command;

#[derive(Debug)]
pub enum Isolation {
    /// Own network, with the loopback device only, and own processes, which end with the test.
    Namespaces {
        unshare: Vec<&'static str>,
    },
    None {
        reason: String,
    },
}

const NAMESPACES: &[&str] = &["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
const ENTER: &str = "ip link set lo up && exec \"$@\"";

impl Isolation {
    /// Uses a user namespace where the user is not root.
    pub async fn detect() -> Isolation {
        let mut unshare = NAMESPACES.to_vec();
        if !nix::unistd::geteuid().is_root() {
            unshare.extend(["--user", "--map-root-user"]);
        }
        let isolation = Isolation::Namespaces { unshare };
        let reason = match isolation.command("true").output().await {
            Ok(output) if output.status.success() => return isolation,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => format!("cannot run unshare (package util-linux): {error}"),
        };
        Isolation::None { reason }
    }

    /// A command that runs `program` in namespaces of its own, and ends all its processes when it is dropped.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = match self {
            Isolation::Namespaces { unshare } => {
                let mut command = Command::new("unshare");
                command.args(unshare).args(["sh", "-c", ENTER, "sh"]).arg(program);
                command
            }
            Isolation::None { .. } => Command::new(program),
        };
        command.process_group(0).kill_on_drop(true);
        command
    }
}
