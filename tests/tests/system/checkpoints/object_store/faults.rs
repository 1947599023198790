//! Faults at every request of an upload and its commit, and an outage.

use std::collections::BTreeSet;

use berth_object_store::MANIFEST_FILE;
use berth_proto::v1;
use berth_testkit::fault_proxy::{ERROR_DETAIL, FaultProxy, ProxyFault};
use berth_tests::ClusterOptions;
use berth_types::StoreUrl;
use berth_types::durable::STORE_FAILED_EVENT;

use super::{LAST_STEP, TrainingSite, bucket_job, losing_nodes};
use crate::bucket::{TestBucket, url};
use crate::harness::{block_until, single_master};

struct ProxiedJob {
    id: u64,
    proxy: FaultProxy,
    /// As last verified.
    durable: v1::DurableStatus,
}

/// Has a job for each request of an upload and its commit, so that one kill hits all those points.
struct FaultSweep {
    site: TrainingSite,
    jobs: Vec<ProxiedJob>,
    step: u64,
}

impl FaultSweep {
    async fn start(options: ClusterOptions) -> Self {
        let mut sweep = Self {
            site: TrainingSite::start(TestBucket::start(), options).await,
            jobs: Vec::new(),
            step: 0,
        };
        sweep.add_job().await;
        let probes = sweep.jobs[0].proxy.requests().len();
        sweep.save_next();
        sweep.verify().await;
        let is_commit =
            |request: &String| request.starts_with("PUT") && request.ends_with(MANIFEST_FILE);
        let requests = sweep.jobs[0].proxy.requests().split_off(probes);
        let last = requests.iter().position(is_commit).unwrap();
        assert!(last >= 10, "{requests:?}");
        for _ in 0..last {
            sweep.add_job().await;
        }
        sweep.verify().await;
        // From now on each pruning deletes a step, which shows when a job's requests are over.
        sweep.save_next();
        sweep.verify().await;
        sweep
    }

    async fn add_job(&mut self) {
        let proxy = FaultProxy::start(self.site.bucket.server.address());
        let file = format!(
            "{}checkpoint.keep = 1\nenv.AWS_ENDPOINT_URL = '{}'",
            bucket_job("package.py"),
            proxy.endpoint()
        );
        let id = self.site.submit(&file).await;
        let durable = v1::DurableStatus::default();
        self.jobs.push(ProxiedJob { id, proxy, durable });
    }

    fn save_next(&mut self) {
        self.step += 10;
        self.site.allow_steps(self.step);
    }

    fn save_with(&mut self, fault: ProxyFault) {
        for (request, job) in self.jobs.iter().enumerate() {
            job.proxy.fail_nth(request, fault);
        }
        self.save_next();
    }

    /// Stops each job's next upload at its request, where the previous checkpoint must still be the only one.
    fn hold_uploads(&mut self) {
        self.save_with(ProxyFault::Hold);
        for job in &self.jobs {
            block_until("a request is held", || job.proxy.is_holding());
            self.site.assert_committed(&job.durable, |_| false);
        }
    }

    fn release_uploads(&self) {
        for job in &self.jobs {
            job.proxy.release();
        }
    }

    /// The current step must become each job's only checkpoint in the bucket.
    async fn verify(&mut self) {
        self.verify_except(|_| false).await;
    }

    async fn verify_except(&mut self, may_remain: impl Fn(&str) -> bool) {
        for job in &mut self.jobs {
            job.durable = self
                .site
                .wait_pruned_except(job.id, self.step, &may_remain)
                .await;
            assert_eq!(job.durable.checkpoints.len(), 1, "{:?}", job.durable);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_cuts_and_kills_at_every_request_tear_and_leak_nothing() {
    let mut sweep = FaultSweep::start(ClusterOptions::default()).await;
    for fault in ProxyFault::TRANSIENT {
        sweep.save_with(fault);
        sweep.verify().await;
    }

    sweep.hold_uploads();
    for index in 0..2 {
        sweep.site.cluster.kill_agent(index);
        sweep.site.cluster.start_agent(index).unwrap();
    }
    sweep.release_uploads();
    sweep.verify().await;

    let leader = sweep.site.client.leader().await.unwrap();
    sweep.hold_uploads();
    sweep.site.cluster.kill_master(leader);
    sweep.release_uploads();
    sweep.verify().await;

    sweep.site.cluster.start_master(leader).unwrap();
    for job in &sweep.jobs {
        assert_eq!(job.durable.checkpoints[0].epoch, 1, "it has restarted");
        assert_eq!(sweep.site.stray_objects(&job.durable), BTreeSet::new());
    }
    sweep.site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_attempt_and_deposed_leader_at_every_request_replace_nothing() {
    let mut options = ClusterOptions {
        masters: 3,
        proxied: true,
        ..losing_nodes()
    };
    options.settings.timeouts = vec![("election", "2s"), ("heartbeat", "200ms")];
    let mut sweep = FaultSweep::start(options).await;
    let leader = sweep.site.client.leader().await.unwrap();
    let durable_step = sweep.step;
    sweep.hold_uploads();
    sweep.site.cluster.partition_master(leader);
    for index in 0..2 {
        sweep.site.cluster.partition_agent(index);
    }
    sweep.site.start_spare_nodes().await;
    // A held request may time out, and its retry may then overtake this pruning.
    let stale_dir = format!("epoch-1/step-{}/", sweep.step);
    sweep
        .verify_except(|path| path.starts_with(&stale_dir))
        .await;

    // The old uploads and commits go on, although their step has been saved again and pruned.
    sweep.release_uploads();
    sweep.site.cluster.heal();
    sweep.site.cluster.wait_ready().await.unwrap();
    for job in &sweep.jobs {
        let newest = &job.durable.checkpoints[0];
        assert!(newest.epoch > 1, "{newest:?}");
        let job_dir = StoreUrl::parse(&job.durable.url).unwrap();
        let found = sweep.site.bucket.store.find_checkpoints(&job_dir, 1);
        assert_eq!(found.unwrap()[0].manifest_sha256, newest.manifest_sha256);
        let recorded = sweep.site.wait_durable(job.id, sweep.step).await;
        assert_eq!(recorded.checkpoints, job.durable.checkpoints);
    }
    // The first pruning after their end removes what they have written.
    for index in 0..2 {
        sweep.site.cluster.kill_agent(index);
        sweep.site.cluster.start_agent(index).unwrap();
    }
    sweep.save_next();
    sweep.verify().await;

    let undisturbed = sweep.site.run(&bucket_job("package.py")).await;
    for job in &sweep.jobs {
        let resumed = sweep.site.complete(job.id).await;
        assert_eq!(resumed.first_steps, [durable_step; 2]);
        assert_eq!(resumed.weights, undisturbed.weights);
    }
    sweep.site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_of_a_killed_agents_upload_are_removed() {
    let mut site = TrainingSite::start(TestBucket::start(), single_master(2)).await;
    let job = site
        .submit(&(bucket_job("package.py") + "env.SHARD_BYTES = '9000000'"))
        .await;
    site.bucket
        .proxy
        .fail_matching("partNumber=2", ProxyFault::Hold);
    site.allow_steps(10);
    block_until("a part is held", || site.bucket.proxy.is_holding());
    for index in 0..2 {
        site.cluster.kill_agent(index);
    }
    site.bucket.proxy.release();
    for index in 0..2 {
        site.cluster.start_agent(index).unwrap();
    }
    site.wait_pruned(job, 10).await;
    assert_eq!(
        site.bucket.store.abort_uploads(&url("run"), u64::MAX),
        Ok(0)
    );
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_stops_no_training_and_retention_spares_the_users_objects() {
    let site = TrainingSite::start(TestBucket::start(), single_master(2)).await;
    let keep = 2;
    let job = site
        .submit(&format!(
            "{}checkpoint.keep = {keep}",
            bucket_job("package.py")
        ))
        .await;
    site.allow_steps(10);
    let job_dir = StoreUrl::parse(&site.wait_durable(job, 10).await.url).unwrap();
    let own_paths = [
        "epoch-1/step-10/shard-0/notes",
        "epoch-1/step-5/weights",
        "notes",
    ];
    for path in own_paths {
        site.bucket
            .store
            .put(&job_dir.join(path).unwrap(), b"mine")
            .unwrap();
    }

    site.bucket.proxy.fail_from(0, ProxyFault::Unavailable);
    site.allow_steps(90);
    site.wait_registered(job, 90).await;
    for agent in &site.cluster.agents {
        let dir = agent.data_dir.join(format!("checkpoints/{job}/epoch-1"));
        // One more is pinned for its upload.
        block_until("the disk is pruned", || {
            dir.read_dir().unwrap().count() <= keep + 1
        });
    }
    let has_failed = |status: &v1::Job| {
        status
            .durable
            .iter()
            .any(|durable| durable.error.contains("cannot upload"))
    };
    site.wait_until(job, "shows the error", has_failed).await;
    let text = site.shell(&format!("berth job {job}")).await;
    for expected in ["last durable step 10,", "store error: ", "503 SlowDown"] {
        assert!(text.contains(expected), "{text}");
    }
    assert!(!text.contains(ERROR_DETAIL), "{text}");
    site.assert_key_is_nowhere().await;

    site.bucket.proxy.heal();
    assert_eq!(site.wait_durable(job, 90).await.error, "");
    assert_eq!(site.complete(job).await.first_steps, [0, 0]);
    let durable = site.wait_pruned(job, LAST_STEP).await;
    assert_eq!(durable.checkpoints.len(), keep);
    assert_eq!(Vec::from_iter(site.stray_objects(&durable)), own_paths);
    let mut events = site.client.events().await.unwrap();
    events.retain(|event| event.kind == STORE_FAILED_EVENT);
    assert_eq!(events.len(), 1, "{events:?}");
    site.finish().await;
}
