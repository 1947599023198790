//! Test clusters with a certificate authority, and certificates for their callers.

use std::path::{Path, PathBuf};

use berth_proto::v1::StatusRequest;
use berth_proto::v1::cluster_client::ClusterClient;
use berth_scheduler::MasterConfig;
use berth_tls::{CertAuthority, MasterDialler, lifetime_ms, now_ms, save_identity};
use berth_types::{AccessRole, CertIdentity};
use tonic::transport::Channel;

use super::{RunningMaster, configs, free_ports, ok};

/// A cluster's masters, its authority, and a directory for certificates.
pub(crate) struct TlsCluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) authority: CertAuthority,
    pub(crate) masters: Vec<RunningMaster>,
}

impl TlsCluster {
    /// Starts `n` masters, and waits for a leader.
    pub(crate) async fn start(n: usize) -> TlsCluster {
        Self::start_with(n, |_| {}).await
    }

    pub(crate) async fn start_with(n: usize, configure: impl Fn(&mut MasterConfig)) -> TlsCluster {
        let dir = tempfile::tempdir().unwrap();
        let tls_dir = dir.path().join("authority");
        let generated = CertAuthority::generate(now_ms()).unwrap();
        generated.save(&tls_dir).unwrap();
        let authority = CertAuthority::load(&tls_dir).unwrap();
        let mut masters = Vec::new();
        for mut config in configs(dir.path(), &free_ports(n)) {
            config.tls_dir = Some(tls_dir.clone());
            configure(&mut config);
            masters.push(RunningMaster::start(&config).await);
        }
        let cluster = TlsCluster {
            dir,
            authority,
            masters,
        };
        // This call returns once there is a leader.
        let mut client = ClusterClient::new(cluster.connect_as(AccessRole::Admin, "root"));
        ok(client.status(StatusRequest {})).await;
        cluster
    }

    /// The directory for the certificate of `name`.
    pub(crate) fn identity_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join("people").join(name)
    }

    /// Issues a certificate directly from the CA, without a log entry.
    pub(crate) fn issue(&self, role: AccessRole, name: &str) -> MasterDialler {
        self.issue_at(role, name, now_ms(), lifetime_ms(role))
    }

    /// Like `issue`, with the given issue time and lifetime.
    pub(crate) fn issue_at(
        &self,
        role: AccessRole,
        name: &str,
        at_ms: u64,
        life_ms: u64,
    ) -> MasterDialler {
        let identity = CertIdentity::new(role, name).unwrap();
        let signed = self.authority.issue(&identity, at_ms, life_ms).unwrap();
        let dir = self.identity_dir(name);
        save_identity(&dir, &self.authority, &signed).unwrap();
        dialler(&dir)
    }

    /// Connects to the first master with a new certificate.
    pub(crate) fn connect_as(&self, role: AccessRole, name: &str) -> Channel {
        self.channel(&self.issue(role, name), 0)
    }

    /// Connects to the master at index `master`.
    pub(crate) fn channel(&self, dialler: &MasterDialler, master: usize) -> Channel {
        dialler.connect_lazy(&self.masters[master].address).unwrap()
    }
}

pub(crate) fn dialler(dir: &Path) -> MasterDialler {
    MasterDialler::from_dir(dir).unwrap()
}
