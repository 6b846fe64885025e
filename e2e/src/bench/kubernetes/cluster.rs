//! Three members with mutual TLS, as API servers use them.

use crate::bench::Options;
use crate::harness::servers::{Servers, Tls};
use std::path::Path;

const QUOTA: &str = "--quota-backend-bytes=8589934592";

pub struct Cluster {
    pub servers: Servers,
    pub tls: Tls,
    pub directory: tempfile::TempDir,
}

impl Cluster {
    pub async fn start(program: &Path, flags: &[&str], has_auth: bool, options: &Options) -> anyhow::Result<Cluster> {
        // The disk may still be writing for the previous cluster.
        nix::unistd::sync();
        let directory = tempfile::Builder::new().prefix("quorate-e2e-").tempdir()?;
        let tls = Tls::generate(directory.path())?;
        let programs = vec![program.to_owned(); 3];
        let mut servers = Servers::with_tls(
            directory.path(),
            &programs,
            &[flags, &[QUOTA]].concat(),
            Some(tls.clone()),
        )?;
        servers.cores.clone_from(&options.member_cores);
        servers.mixes_thread_layouts = false;
        if options.memory {
            servers.add_memory_groups()?;
        }
        servers.start_all().await?;
        if has_auth {
            // As for an API server, the user is the name in the certificate. Compactions need the role root.
            let (mut client, user) = (servers.access().client().await?, Tls::COMMON_NAME);
            for user in ["root", user] {
                client.user_add(user, "unused", None).await?;
                client.user_grant_role(user, "root").await?;
            }
            client.auth_enable().await?;
        }
        Ok(Cluster {
            servers,
            tls,
            directory,
        })
    }
}
