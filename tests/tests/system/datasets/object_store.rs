//! `s3://` datasets, from a real SeaweedFS behind a proxy that injects faults.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use berth_testkit::fault_proxy::ProxyFault;
use berth_testkit::seaweed::{ACCESS_KEY_ID, BUCKET, SECRET_ACCESS_KEY};
use berth_tests::cluster::CliOutput;
use berth_tests::{TestCluster, configure};
use berth_types::AttemptEnd;

use crate::bucket::{TestBucket, assert_fails, enable_secrets, set_secret, url};
use crate::harness::{block_until, run_as, single_master, wait_for_output};

const SHIPPED_SCRIPT: &str = include_str!("../../../../deploy/fetch-dataset");
const REVOKED: ProxyFault = ProxyFault::Refuse {
    status: 403,
    code: "InvalidAccessKeyId",
};

/// A cluster whose users `ada` and `bob` have the store's keys.
struct Site {
    cluster: TestCluster,
    bucket: TestBucket,
}

/// A job file whose command runs in the dataset at `key`.
fn job(key: &str, command: &str) -> String {
    format!(
        "command = 'cd $BERTH_DATASET_D && {command}'\ndatasets.d = 's3://{BUCKET}/{key}'\nrestart.max_restarts = 0\n"
    )
}

impl Site {
    async fn start(agents: usize, fetch_script: Option<&str>) -> Self {
        let mut cluster = TestCluster::prepare(single_master(agents)).await.unwrap();
        enable_secrets(&cluster).await;
        for agent in &cluster.agents {
            configure(&agent.config, "store.size = '1MiB'").unwrap();
        }
        if let Some(text) = fetch_script {
            let script = cluster.dir().join("fetch");
            fs::write(&script, text).unwrap();
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
            let last = &cluster.agents[agents - 1];
            configure(&last.config, &format!("store.fetch_dataset = {script:?}")).unwrap();
        }
        cluster.start_all().await.unwrap();

        let bucket = TestBucket::start();
        for user in ["ada", "bob"] {
            bucket.give_keys(&cluster, user).await;
        }
        Self { cluster, bucket }
    }

    fn put(&self, key: &str, content: &str) {
        self.bucket
            .store
            .put(&url(key), content.as_bytes())
            .unwrap();
    }

    fn requests_with(&self, text: &str) -> usize {
        self.bucket
            .proxy
            .requests()
            .iter()
            .filter(|request| request.contains(text))
            .count()
    }

    async fn submit(&self, user: &str, file: &str) -> CliOutput {
        fs::write(self.cluster.dir().join("job.toml"), file).unwrap();
        run_as(&self.cluster, user, "berth submit job.toml --parsable").await
    }

    /// Submits a job, so that the store can change between its submission and its start.
    async fn hold(&self, user: &str, file: &str) -> String {
        self.submit(user, &format!("hold = true\n{file}"))
            .await
            .ok()
            .unwrap()
    }

    async fn release(&self, user: &str, id: &str) {
        run_as(&self.cluster, user, &format!("berth release {id}"))
            .await
            .ok()
            .unwrap();
    }

    /// Waits for a job, and returns its logs, or its record if it fails.
    async fn result(&self, user: &str, id: &str) -> CliOutput {
        let logs = format!("berth logs {id} --stdout && berth logs {id} --stderr >&2");
        let script =
            format!("if berth wait {id} >&2; then {logs}; else berth job {id} -o json; false; fi");
        run_as(&self.cluster, user, &script).await
    }

    async fn run(&self, user: &str, file: &str) -> String {
        let id = self.submit(user, file).await.ok().unwrap();
        self.result(user, &id).await.ok().unwrap()
    }

    async fn wait_for_outage(&self, id: &str) {
        let has_met_it = |output: &CliOutput| output.stdout.contains(AttemptEnd::STORE_OUTAGE);
        wait_for_output(&self.cluster, &["job", id, "-o", "json"], has_met_it).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_changes_are_downloaded_and_running_jobs_keep_their_version() {
    let mut site = Site::start(1, None).await;
    for (key, content) in [("set/changed", "1"), ("set/gone", "g"), ("set/kept", "k")] {
        site.put(key, content);
    }
    let gate = site.cluster.dir().join("gate");
    let waits = format!("touch {gate:?}; while [ -e {gate:?} ]; do sleep 0.1; done; cat *");
    let first = site.submit("ada", &job("set", &waits)).await.ok().unwrap();
    block_until("the first job runs", || gate.exists());

    site.put("set/changed", "2");
    site.put("set/new", "n");
    site.bucket.store.delete(&[url("set/gone")]).unwrap();
    let gang = site
        .hold("ada", &(job("set", "cat *") + "workers = 4"))
        .await;
    let listings = site.requests_with("list-type");
    site.release("ada", &gang).await;
    assert_eq!(site.result("ada", &gang).await.ok().unwrap(), "2kn");
    assert_eq!(site.requests_with("list-type"), listings + 1);
    fs::remove_file(gate).unwrap();
    assert_eq!(site.result("ada", &first).await.ok().unwrap(), "1gk");

    site.cluster.stop_agent(0).await.unwrap();
    site.cluster.start_agent(0).unwrap();
    site.cluster.wait_ready().await.unwrap();
    site.put("set/changed", "3");
    assert_eq!(site.run("ada", &job("set", "cat *")).await, "3kn");
    assert_eq!(site.requests_with("set/kept"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_keys_and_single_objects_arrive_through_faults() {
    let site = Site::start(1, Some(SHIPPED_SCRIPT)).await;
    let names = ["100%25", "a b+c&d=e?#", "deep/er/größe"];
    for name in names {
        site.put(&format!("set/{name}"), "x");
    }
    site.put("set/deep_$folder$", "");
    site.put("set/empty", "");
    site.put("set-2/other", "single");
    let lists = "find * -type f | LC_ALL=C sort";
    let id = site.hold("ada", &job("set/", lists)).await;
    site.bucket.proxy.fail_randomly(1, 20);
    site.release("ada", &id).await;
    assert_eq!(
        site.result("ada", &id).await.ok().unwrap(),
        names.join("\n") + "\nempty"
    );
    site.bucket.proxy.heal();
    assert_eq!(
        site.run("ada", &job("set-2/other", "cat other")).await,
        "single"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_belongs_to_one_user_and_endpoint_and_draws_their_jobs() {
    let site = Site::start(2, None).await;
    site.put("set/file", "x");
    let file = job("set", "pwd; printenv AWS_SECRET_ACCESS_KEY; true");
    let on_node = |index: usize| format!("{file}nodes = [{:?}]", site.cluster.agents[index].name);
    let adas = site.run("ada", &on_node(1)).await;
    let bobs = site.run("bob", &on_node(0)).await;
    assert!(!adas.contains(SECRET_ACCESS_KEY));
    assert_eq!(site.run("ada", &file).await, adas);
    assert_eq!(site.run("bob", &file).await, bobs);
    assert_ne!(site.run("bob", &on_node(1)).await, adas);
    set_secret(
        &site.cluster,
        "ada",
        "AWS_ENDPOINT_URL",
        &site.bucket.server.endpoint(),
    )
    .await;
    assert_ne!(site.run("ada", &on_node(1)).await, adas);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_is_bridged_by_own_copy_or_waited_out() {
    let site = Site::start(1, None).await;
    site.put("set/file", "old");
    let file = job("set", "cat file");
    site.run("ada", &file).await;
    site.put("set/file", "new");
    site.bucket.proxy.fail_from(0, ProxyFault::Unavailable);
    let adas = site.submit("ada", &file).await.ok().unwrap();
    let bobs = site.submit("bob", &file).await.ok().unwrap();
    let logs = site.result("ada", &adas).await;
    assert!(
        logs.stderr.contains("dataset d is this node's copy of"),
        "{logs:?}"
    );
    assert_eq!(logs.stdout, "old");
    site.wait_for_outage(&bobs).await;
    site.bucket.proxy.heal();
    assert_eq!(site.result("bob", &bobs).await.ok().unwrap(), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_key_gets_no_cached_copy_even_in_a_later_outage() {
    let site = Site::start(1, None).await;
    site.put("set/file", "x");
    let file = job("set", "cat file");
    site.run("ada", &file).await;
    // The key loses the right to read, and then all rights.
    for refused in ["set/file", ACCESS_KEY_ID] {
        site.bucket.proxy.heal();
        let id = site.hold("ada", &file).await;
        site.bucket.proxy.fail_matching(refused, REVOKED);
        site.release("ada", &id).await;
        assert_fails(&site.result("ada", &id).await, "InvalidAccessKeyId");
    }
    site.bucket.proxy.fail_from(0, ProxyFault::Unavailable);
    let id = site.submit("ada", &file).await.ok().unwrap();
    site.wait_for_outage(&id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_are_refused_early() {
    let site = Site::start(1, None).await;
    site.put("set/a", "x");
    site.put("set/large", &"x".repeat(2 << 20));
    let file = job("set", "true");
    let id = site.submit("ada", &file).await.ok().unwrap();
    assert_fails(&site.result("ada", &id).await, "`store.size`");
    assert_eq!(site.requests_with("set/large"), 0);

    set_secret(&site.cluster, "bob", "AWS_SECRET_ACCESS_KEY", "dummy-wrong").await;
    for (user, file) in [
        ("ada", file.replace(BUCKET, "no-such-bucket")),
        ("ada", job("typo", "true")),
        ("ada", job("set/../set", "true")),
        ("bob", format!("hold = true\n{file}")),
    ] {
        assert_fails(&site.submit(user, &file).await, "datasets.d");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dependency_may_write_the_dataset() {
    let site = Site::start(1, None).await;
    let train = job("later", "cat file");
    let workflow = format!(
        "[jobs.prepare]\ncommand = 'true'\nhold = true\n[jobs.train]\nafter = ['prepare']\n{train}"
    );
    site.submit("ada", &workflow).await.ok().unwrap();
    site.put("later/file", "written");
    site.release("ada", "prepare").await;
    assert_eq!(site.result("ada", "train").await.ok().unwrap(), "written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_own_script_keeps_fetching_s3() {
    let site = Site::start(2, Some("#!/bin/sh\necho \"$1\" > \"$2/source\"\n")).await;
    let fetched = site.run("ada", &job("set", "cat source")).await;
    assert_eq!(fetched, url("set").to_string());
    assert!(site.bucket.proxy.requests().is_empty());
}
