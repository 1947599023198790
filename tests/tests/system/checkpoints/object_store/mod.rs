//! Durable checkpoints of a training on two nodes that share no directory.

mod faults;
mod resume;
mod submission;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;

use berth_object_store::MANIFEST_FILE;
use berth_proto::v1;
use berth_testkit::seaweed::{BUCKET, SECRET_ACCESS_KEY};
use berth_tests::cluster::{CliOutput, TestAgent};
use berth_tests::wait::{self, DEADLINE};
use berth_tests::{ClusterOptions, TestClient, TestCluster, configure};
use berth_types::StoreUrl;

use crate::bucket::{TestBucket, enable_secrets};
use crate::harness::{run_as, single_master};

const USER: &str = "ada";
/// The programs save at every tenth step.
const LAST_STEP: u64 = 100;

/// A cluster of two nodes, whose user has the bucket's keys.
pub(crate) struct TrainingSite {
    cluster: TestCluster,
    client: TestClient,
    bucket: TestBucket,
    spare_nodes: Vec<TestAgent>,
}

/// A job file with a worker on each node, and without `checkpoint.dir`.
fn site_job(program: &str) -> String {
    let tests = env!("CARGO_MANIFEST_DIR");
    format!(
        "command = ['python3', '-B', '{program}']
upload = '{tests}/tests/system/checkpoints/programs'
workers = 2
workers_per_node = 1
cpus = 0.1
restart.max_restarts = 0
env.PYTHONPATH = '{tests}/../sdk/python'
env.STEPS = '{LAST_STEP}'
"
    )
}

fn bucket_job(program: &str) -> String {
    format!(
        "{}checkpoint.dir = 's3://{BUCKET}/run'\n",
        site_job(program)
    )
}

/// Options for a cluster that soon notices a lost node.
pub(crate) fn losing_nodes() -> ClusterOptions {
    ClusterOptions {
        production_timeouts: true,
        ..single_master(2)
    }
}

impl TrainingSite {
    pub(crate) async fn start(bucket: TestBucket, options: ClusterOptions) -> Self {
        let options = ClusterOptions {
            agents: 4,
            ..options
        };
        let mut cluster = TestCluster::prepare(options).await.unwrap();
        enable_secrets(&cluster).await;
        for (index, agent) in cluster.agents.iter().enumerate() {
            let address = format!("127.0.0.1{}", index + 1);
            let keys = format!(
                "address = '{address}'\n[copies]\nlisten = '{address}:0'\nreserve = '1MiB'"
            );
            configure(&agent.config, &keys).unwrap();
        }
        let spare_nodes = cluster.agents.split_off(2);
        cluster.start_all().await.unwrap();
        bucket.give_keys(&cluster, USER).await;
        let site = Self {
            client: cluster.client().unwrap(),
            cluster,
            bucket,
            spare_nodes,
        };
        site.allow_steps(0);
        site
    }

    /// Lets the programs train up to `step`.
    fn allow_steps(&self, step: u64) {
        fs::write(self.cluster.dir().join("gate"), step.to_string()).unwrap();
    }

    async fn shell(&self, script: &str) -> String {
        run_as(&self.cluster, USER, script).await.ok().unwrap()
    }

    async fn submit_as(&self, user: &str, file: &str) -> CliOutput {
        let dir = self.cluster.dir();
        fs::write(
            dir.join("job.toml"),
            format!("env.GATE = {:?}\n{file}", dir.join("gate")),
        )
        .unwrap();
        run_as(&self.cluster, user, "berth submit job.toml --parsable").await
    }

    pub(crate) async fn submit(&self, file: &str) -> u64 {
        let id = self.submit_as(USER, file).await.ok().unwrap();
        id.parse().unwrap()
    }

    async fn wait_until(
        &self,
        job: u64,
        label: &str,
        condition: impl Fn(&v1::Job) -> bool,
    ) -> v1::Job {
        let is_decided = |status: &v1::Job| condition(status) || status.ended_ms.is_some();
        if let Ok((status, _)) = self.client.wait(job, label, DEADLINE, is_decided).await
            && condition(&status)
        {
            return status;
        }
        let report = self.shell(&format!("berth job {job}")).await;
        panic!(
            "job {job} in {} never {label}:\n{report}",
            self.cluster.dir().display()
        );
    }

    async fn wait_registered(&self, job: u64, step: u64) {
        let is_registered =
            |status: &v1::Job| status.checkpoints.iter().any(|record| record.step == step);
        self.wait_until(job, &format!("registers step {step}"), is_registered)
            .await;
    }

    /// Waits until `step` or a later one is durable.
    pub(crate) async fn wait_durable(&self, job: u64, step: u64) -> v1::DurableStatus {
        let is_durable = |status: &v1::Job| {
            let mut records = status
                .durable
                .iter()
                .flat_map(|durable| &durable.checkpoints);
            records.any(|record| record.step >= step)
        };
        let status = self
            .wait_until(job, &format!("makes step {step} durable"), is_durable)
            .await;
        status.durable.unwrap()
    }

    /// Also waits until the bucket has no manifests but those of the kept checkpoints, and verifies these.
    async fn wait_pruned(&self, job: u64, step: u64) -> v1::DurableStatus {
        self.wait_pruned_except(job, step, |_| false).await
    }

    async fn wait_pruned_except(
        &self,
        job: u64,
        step: u64,
        may_remain: impl Fn(&str) -> bool,
    ) -> v1::DurableStatus {
        let durable = self.wait_durable(job, step).await;
        let check = async || {
            let mut strays = self.stray_objects(&durable);
            strays.retain(|path| path.contains(MANIFEST_FILE) && !may_remain(path));
            if strays.is_empty() {
                Ok(())
            } else {
                Err(format!("{strays:?}"))
            }
        };
        wait::until(&format!("job {job} is pruned"), DEADLINE, check)
            .await
            .unwrap();
        self.assert_committed(&durable, may_remain);
        durable
    }

    /// The paths in a job's directory that are in none of its kept checkpoints.
    fn stray_objects(&self, durable: &v1::DurableStatus) -> BTreeSet<String> {
        let mut strays = BTreeSet::new();
        for object in self
            .bucket
            .store
            .list(&StoreUrl::parse(&durable.url).unwrap())
        {
            let object = object.unwrap();
            let mut kept = durable.checkpoints.iter();
            if !kept.any(|record| StoreUrl::parse(&record.path).unwrap().contains(&object.url)) {
                strays.insert(object.path);
            }
        }
        strays
    }

    /// Asserts that exactly these checkpoints are committed in the bucket, and that each of their files has its hash.
    fn assert_committed(&self, durable: &v1::DurableStatus, may_remain: impl Fn(&str) -> bool) {
        let mut strays = self.stray_objects(durable);
        strays.retain(|path| !may_remain(path));
        assert!(
            !strays.iter().any(|path| path.ends_with(MANIFEST_FILE)),
            "{strays:?} beside {durable:?}"
        );
        for record in &durable.checkpoints {
            let url = StoreUrl::parse(&record.path).unwrap();
            let hash = Some(record.manifest_sha256.as_str());
            self.bucket
                .store
                .download_checkpoint(&url, hash, &mut |_| tempfile::tempfile())
                .unwrap();
        }
    }

    /// Lets a job complete, and returns what its last attempt has printed.
    pub(crate) async fn complete(&self, job: impl Display) -> TrainingResult {
        self.allow_steps(LAST_STEP);
        let script =
            format!("berth wait {job} >&2; code=$?; berth logs {job} --all --stdout; exit $code");
        let logs = self.shell(&script).await;
        let mut result = TrainingResult::default();
        for line in logs.lines() {
            if let Some((_, step)) = line.split_once("starts at step ") {
                result.first_steps.push(step.parse().unwrap());
            } else if let Some((_, weights)) = line.split_once("weights ") {
                result.weights.insert(weights.to_owned());
            }
        }
        assert!(!result.weights.is_empty(), "{logs}");
        result
    }

    pub(crate) async fn run(&self, file: &str) -> TrainingResult {
        let job = self.submit(file).await;
        self.complete(job).await
    }

    /// Destroys both nodes with their disks.
    pub(crate) async fn destroy_nodes(&mut self) {
        // Neither agent may report that its task has lost the other.
        for index in 0..2 {
            self.cluster.kill_agent(index);
        }
        for index in 0..2 {
            self.cluster.kill_node(index);
        }
        self.assert_key_is_nowhere().await;
        for agent in &self.cluster.agents {
            // Cached uploads are read-only.
            self.shell(&format!(
                "chmod -R u+w {0:?} && rm -r {0:?}",
                agent.data_dir
            ))
            .await;
        }
    }

    /// Starts two new nodes once the first two are lost.
    pub(crate) async fn start_spare_nodes(&mut self) {
        for agent in &self.cluster.agents {
            let connected = false;
            self.client
                .wait_node(&agent.name, v1::NodeState::Lost, connected, DEADLINE)
                .await
                .unwrap();
        }
        self.cluster.agents.append(&mut self.spare_nodes);
        for index in 2..4 {
            self.cluster.start_agent(index).unwrap();
        }
    }

    /// Searches the daemons' logs and data directories, the events and the JSON.
    async fn assert_key_is_nowhere(&self) {
        let mut script = "set -e; for view in events status nodes 'secret list'".to_owned();
        let include_finished = true;
        for job in self.client.jobs(include_finished).await.unwrap() {
            script += &format!(" 'job {}'", job.id);
        }
        script += "; do berth $view -o json; done > views.json";
        self.shell(&script).await;
        // Files vanish during the search, so only the canary shows that it works.
        let search = format!("echo {SECRET_ACCESS_KEY} > canary; grep -rlsF -f canary .; true");
        assert_eq!(self.shell(&search).await, "./canary");
    }

    /// Ends the cluster, which must not have leaked the key.
    pub(crate) async fn finish(self) -> TestBucket {
        self.assert_key_is_nowhere().await;
        self.bucket
    }
}

#[derive(Debug, Default)]
pub(crate) struct TrainingResult {
    /// One for each rank.
    pub(crate) first_steps: Vec<u64>,
    pub(crate) weights: BTreeSet<String>,
}
