//! A bucket in a real SeaweedFS, which clusters reach through a proxy that injects faults.

use berth_object_store::StoreClient;
use berth_testkit::fault_proxy::FaultProxy;
use berth_testkit::seaweed::{ACCESS_KEY_ID, BUCKET, REGION, SECRET_ACCESS_KEY, SeaweedFs};
use berth_tests::cluster::CliOutput;
use berth_tests::{TestCluster, configure};
use berth_types::{StoreCredentials, StoreUrl};
use tempfile::TempDir;

use crate::harness::{run_as, run_ok};

pub(crate) struct TestBucket {
    pub(crate) proxy: FaultProxy,
    pub(crate) server: SeaweedFs,
    /// Bypasses the proxy.
    pub(crate) store: StoreClient,
    dir: TempDir,
}

pub(crate) fn url(key: &str) -> StoreUrl {
    StoreUrl::parse(&format!("s3://{BUCKET}/{key}")).unwrap()
}

impl TestBucket {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = SeaweedFs::start(dir.path());
        let credentials = StoreCredentials {
            endpoint: server.endpoint(),
            region: REGION.to_owned(),
            access_key_id: ACCESS_KEY_ID.to_owned(),
            secret_access_key: SECRET_ACCESS_KEY.to_owned(),
            ..StoreCredentials::default()
        };
        Self {
            proxy: FaultProxy::start(server.address()),
            store: StoreClient::open(&url(""), &credentials).unwrap(),
            server,
            dir,
        }
    }

    /// The table for scheduler.toml that makes the prefix `site` the site's store.
    pub(crate) fn site_config(&self) -> String {
        let file = self.dir.path().join("credentials");
        let keys = format!(
            "AWS_ACCESS_KEY_ID={ACCESS_KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET_ACCESS_KEY}\n"
        );
        std::fs::write(&file, keys).unwrap();
        let endpoint = self.proxy.endpoint();
        format!(
            "[object_store]\nurl = 's3://{BUCKET}/site'\nendpoint = {endpoint:?}\ncredentials_file = {file:?}\n"
        )
    }

    pub(crate) async fn give_keys(&self, cluster: &TestCluster, user: &str) {
        set_secret(cluster, user, "AWS_ENDPOINT_URL", &self.proxy.endpoint()).await;
        set_secret(cluster, user, "AWS_ACCESS_KEY_ID", ACCESS_KEY_ID).await;
        set_secret(cluster, user, "AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY).await;
    }
}

/// Must precede the masters' start.
pub(crate) async fn enable_secrets(cluster: &TestCluster) {
    let keys = cluster.dir().join("keys");
    run_ok(cluster, &["secret", "new-key", keys.to_str().unwrap()]).await;
    for master in cluster.masters.values() {
        configure(&master.config, &format!("secret_keys = {keys:?}")).unwrap();
    }
}

pub(crate) async fn set_secret(cluster: &TestCluster, user: &str, name: &str, value: &str) {
    let script = format!("printf %s {value} | berth secret set {name}");
    run_as(cluster, user, &script).await.ok().unwrap();
}

#[track_caller]
pub(crate) fn assert_fails(output: &CliOutput, expected: &str) {
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(output.code != Some(0) && text.contains(expected), "{text}");
    assert!(!text.contains(SECRET_ACCESS_KEY));
}
