//! The cluster that is measured.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::Client;
use berth_client::address::Address;
use berth_client::local_cluster::Cluster;

use crate::context::Context;
use crate::failure::Failure;
use crate::local::cluster::{self, Plan};

/// How long a cluster brought up for a measurement may take.
const READY_WITHIN: Duration = Duration::from_secs(30);

/// The cluster that is measured.
pub(super) struct Target {
    /// Its masters.
    pub(super) masters: Vec<String>,
    /// Its directory, if its processes are on this machine.
    pub(super) dir: Option<PathBuf>,
    /// Where the certificate lies that its masters want to see.
    pub(super) tls_dir: Option<PathBuf>,
    /// True if it was brought up for this.
    pub(super) own: bool,
    /// Ends it when the measurement is over, however that happens.
    _guard: Option<Guard>,
}

impl Target {
    /// The cluster that the user names, or one of its own.
    pub(super) async fn new(context: &Context, plan: &Plan) -> Result<Self, Failure> {
        let address: Address = context.address()?;
        if !address.default {
            return Ok(Self {
                masters: address.masters,
                dir: address.dir,
                tls_dir: address.tls_dir,
                own: false,
                _guard: None,
            });
        }
        let scratch = tempfile::Builder::new().prefix("berth-bench-").tempdir()?;
        let dir = scratch.path().to_path_buf();
        let guard = Guard {
            dir: dir.clone(),
            _scratch: scratch,
        };
        let mut started = cluster::start(&dir, plan)?;
        started.ready(READY_WITHIN).await?;
        let masters = started.cluster.masters.iter();
        Ok(Self {
            masters: masters.map(|m| m.address.clone()).collect(),
            dir: Some(started.dir.clone()),
            tls_dir: None,
            own: true,
            _guard: Some(guard),
        })
    }

    /// A client of it.
    pub(super) fn client(&self, context: &Context) -> Result<Client, Failure> {
        if self.own {
            return Ok(Client::new(self.masters.clone(), context.global.timeout));
        }
        context.client()
    }
}

struct Guard {
    dir: PathBuf,
    _scratch: tempfile::TempDir,
}

impl Drop for Guard {
    fn drop(&mut self) {
        end_quietly(&self.dir);
    }
}

/// Ends what runs; a failure could not be told to anybody any more.
fn end_quietly(dir: &Path) {
    if Cluster::exists(dir) {
        let _ = cluster::end(dir, false);
    }
}
