//! The object store: agents' uploads, and leaders' commits, prunings and listings.
//!
//! Each is a series of requests, which may be slow, be refused or lose their answer. A request takes effect even if its
//! sender has died, and a deposed leader goes on with its series.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_agent_core::AgentInput;
use berth_agent_protocol::{LaunchTask, UploadFailure, UploadOrder};
use berth_replica::Input;
use berth_replica::object_store::{
    SiteStore, StoreAnswer, StoreFailure, StoreOperation, StoreRequest,
};
use berth_types::object_store::checkpoint_url;
use berth_types::{CheckpointKey, CheckpointRecord, StoreUrl};

use super::{ChaosEvent, ChaosSim, HostBoot};
use crate::bucket::{OBJECTS_PER_SHARD, SimBucket};
use crate::event_log::Actor;
use crate::machine::AgentInstance;
use crate::report::DurablePath;
use crate::rng::SimRng;
use crate::workload::{ExitPattern, PlannedJob, REQUEUE_CODE, SHARDED_GROUP, gang_job};

const RNG_STREAM: u64 = 61;
const REQUEST_MS: RangeInclusive<u64> = 1..=150;
/// Long enough for an election, and shorter than a restore.
const SLOW_REQUEST_MS: RangeInclusive<u64> = 500..=3_000;
const SLOW_PER_MILLE: u32 = 100;
/// The probability of a refusal, and that of a lost answer.
const FAULT_PER_MILLE: u32 = 20;
/// The probability that an outage begins at a periodic check.
const OUTAGE_PER_MILLE: u32 = 8;
const OUTAGE_MS: RangeInclusive<u64> = 1_000..=10_000;
/// Time for the last uploads after the last job: more than the leader's longest back-off.
const SETTLE_MS: u64 = 90_000;
const UNAVAILABLE: &str = "the store does not answer";

pub(crate) struct StoreModel {
    pub(super) is_enabled: bool,
    pub(super) bucket: SimBucket,
    pub(super) reached: BTreeSet<DurablePath>,
    rng: SimRng,
    outage_until_ms: u64,
    /// When there last were faults or jobs.
    busy_ms: u64,
}

impl StoreModel {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            is_enabled: false,
            bucket: SimBucket::default(),
            reached: BTreeSet::new(),
            rng: SimRng::new(seed, RNG_STREAM),
            outage_until_ms: 0,
            busy_ms: 0,
        }
    }
}

/// A request that reaches the store.
#[derive(Debug)]
pub(crate) enum StoreEvent {
    Upload(RunningUpload),
    Operation(RunningOperation),
    /// The fetch for a task ends, which may not have needed the store.
    Resume {
        agent: AgentInstance,
        launch: Arc<LaunchTask>,
    },
}

#[derive(Debug)]
pub(crate) struct RunningUpload {
    agent: AgentInstance,
    id: u64,
    order: Box<UploadOrder>,
    next_object: u32,
}

#[derive(Debug)]
pub(crate) struct RunningOperation {
    master: HostBoot,
    request: Box<StoreRequest>,
    /// The steps that are yet to be committed or deleted. `None` until the store has been read.
    targets: Option<Vec<StoreUrl>>,
}

type OperationResult = Result<Vec<CheckpointRecord>, StoreFailure>;

/// A gang with one worker per node, which saves often and restarts at least once.
fn training_job(number: usize, nodes: usize, rng: &mut SimRng) -> PlannedJob {
    let workers = rng.between(1, 3).min(nodes as u64);
    let mut job = gang_job(number, workers as u32, 0);
    let spec = Arc::make_mut(&mut job.spec);
    spec.grace_ms = 300;
    spec.checkpoint.keep = rng.between(1, 3) as u32;
    spec.groups[0].resources.per_node = 1;
    SHARDED_GROUP.clone_into(&mut spec.groups[0].name);
    job.behaviour.run_ms = rng.between(2_000, 20_000);
    // With these intervals no rank saves on request, so all save at the same steps.
    job.behaviour.checkpoint_ms = rng.pick(&[600, 900, 1_800]);
    job.behaviour.ending = ExitPattern::FailsUntil(1, REQUEUE_CODE);
    job.behaviour.damaged_per_mille = if rng.chance(300) { 500 } else { 0 };
    job
}

impl ChaosSim<'_> {
    /// One seed in seven gives the site a store, and another gives some jobs their users' buckets.
    pub(super) fn add_object_store(&mut self, nodes: usize) {
        let is_for_site = match self.options.seed % 7 {
            5 => true,
            6 => false,
            _ => return,
        };
        self.store.is_enabled = true;
        if is_for_site {
            self.replica_config.site_store = Some(SiteStore {
                url: StoreUrl::parse("s3://site/berth").expect("the URL is valid"),
                checkpoints: true,
                retention_ms: 7 * 86_400_000,
                trusted_nodes: vec!["*".to_owned()],
                trusted_pools: Vec::new(),
            });
        }
        for (number, job) in self
            .workload
            .jobs
            .iter_mut()
            .take(self.options.jobs)
            .enumerate()
        {
            if number.is_multiple_of(4) {
                *job = training_job(number, nodes, &mut self.store.rng);
            }
            if !is_for_site && number % 4 != 3 {
                Arc::make_mut(&mut job.spec).checkpoint.dir = "s3://lab/runs".to_owned();
            }
        }
    }

    pub(super) fn poll_store(&mut self) {
        let now = self.now();
        if self.store.is_enabled && self.store_fault(OUTAGE_PER_MILLE) {
            self.store.outage_until_ms = now + self.store.rng.in_range(OUTAGE_MS);
            self.log_event(
                Actor::World,
                "takes the store down until {}",
                [self.store.outage_until_ms, 0, 0, 0],
            );
        }
        if self.healing.is_none() || !self.latest.state.jobs.is_empty() {
            self.store.busy_ms = now;
        }
    }

    /// True while ended jobs may still upload or prune. A leader waits longer than a run for a node that is gone.
    pub(super) fn awaits_last_uploads(&self) -> bool {
        let state = &self.latest.state;
        state.jobs.is_empty()
            && !state.job_stores.is_empty()
            && self.now() < self.store.busy_ms + SETTLE_MS
    }

    pub(super) fn check_durable_checkpoints(&mut self) {
        self.checkers.rollbacks.observe(&self.latest.state);
        if !self.store.is_enabled {
            return;
        }
        let checker = &mut self.checkers.durable;
        let state = &self.latest.state;
        if self.healing.is_some() {
            checker.expect_uploads(state);
        }
        let verdict = checker.check(state, &self.store.bucket);
        self.record_verdict(verdict);
    }

    fn store_fault(&mut self, per_mille: u32) -> bool {
        self.healing.is_none() && self.store.rng.chance(per_mille)
    }

    pub(super) fn store_refuses(&mut self) -> bool {
        let is_down = self.healing.is_none() && self.now() < self.store.outage_until_ms;
        is_down || self.store_fault(FAULT_PER_MILLE)
    }

    fn store_loses_answer(&mut self) -> bool {
        let is_lost = self.store_fault(FAULT_PER_MILLE);
        if is_lost {
            self.store.reached.insert(DurablePath::LostAnswer);
        }
        is_lost
    }

    pub(super) fn send_to_store(&mut self, event: StoreEvent) {
        let range = if self.store_fault(SLOW_PER_MILLE) {
            SLOW_REQUEST_MS
        } else {
            REQUEST_MS
        };
        let delay = self.store.rng.in_range(range);
        self.calendar.schedule_in(delay, ChaosEvent::Store(event));
    }

    pub(super) fn on_store_event(&mut self, event: StoreEvent) {
        match event {
            StoreEvent::Upload(upload) => self.advance_upload(upload),
            StoreEvent::Operation(operation) => self.advance_operation(operation),
            StoreEvent::Resume { agent, launch } => self.finish_resume(agent, &launch),
        }
    }

    pub(super) fn start_upload(&mut self, agent: AgentInstance, id: u64, order: Box<UploadOrder>) {
        let CheckpointKey { job, epoch, step } = order.key();
        let numbers = [job.0, epoch.0.into(), step, order.shard.index.into()];
        self.log_event(
            Actor::Machine(agent.machine),
            "uploads checkpoint {}.{}.{}, shard {}",
            numbers,
        );
        self.machines[agent.machine].uploads.insert(id);
        self.send_to_store(StoreEvent::Upload(RunningUpload {
            agent,
            id,
            order,
            next_object: 0,
        }));
    }

    fn advance_upload(&mut self, mut upload: RunningUpload) {
        let RunningUpload { agent, id, .. } = upload;
        let failure = self.upload_object(&upload).err();
        if !self.is_agent_running(agent) || !self.machines[agent.machine].uploads.contains(&id) {
            self.store.reached.insert(DurablePath::AbandonedUpload);
            return;
        }
        upload.next_object += 1;
        if failure.is_none() && upload.next_object < OBJECTS_PER_SHARD {
            self.send_to_store(StoreEvent::Upload(upload));
            return;
        }
        if let Some(failure) = &failure {
            self.store.reached.insert(DurablePath::FailedUpload);
            self.log_text(
                Actor::Machine(agent.machine),
                "cannot upload for job {}",
                [upload.order.job.0, 0, 0, 0],
                &failure.reason,
            );
        }
        self.machines[agent.machine].uploads.remove(&id);
        self.step_agent(agent.machine, AgentInput::UploadEnded { id, failure });
    }

    fn upload_object(&mut self, upload: &RunningUpload) -> Result<(), UploadFailure> {
        let UploadOrder { shard, target, .. } = &*upload.order;
        let key = upload.order.key();
        if !self.machines[upload.agent.machine].has_shard(key, shard.index) {
            return Err(UploadFailure {
                is_local: true,
                reason: "it is not on the disk".to_owned(),
            });
        }
        if !self.store_refuses() {
            self.store
                .bucket
                .put_object(&target.url, key, shard.index, upload.next_object);
            if self
                .latest
                .state
                .job(key.job)
                .is_some_and(|job| job.epoch > key.epoch)
            {
                self.store.reached.insert(DurablePath::StaleUpload);
            }
            if !self.store_loses_answer() {
                return Ok(());
            }
        }
        Err(UploadFailure {
            is_local: false,
            reason: UNAVAILABLE.to_owned(),
        })
    }

    pub(super) fn ask_store(&mut self, master: HostBoot, request: Box<StoreRequest>) {
        let text = format!("{:?}", request.operation);
        self.log_text(
            Actor::Master(master.host),
            "asks the store of job {}",
            [request.job.0, 0, 0, 0],
            &text,
        );
        self.send_to_store(StoreEvent::Operation(RunningOperation {
            master,
            request,
            targets: None,
        }));
    }

    fn advance_operation(&mut self, mut running: RunningOperation) {
        let mut result = Some(Err(StoreFailure {
            is_damage: false,
            reason: UNAVAILABLE.to_owned(),
        }));
        if !self.store_refuses() {
            let answer = self.store.execute_request(&mut running);
            self.check_durable_checkpoints();
            if !self.store_loses_answer() {
                result = answer;
            }
        }
        let master = running.master;
        if !self.is_master_running(master) {
            return;
        }
        if self.leader() != Some(master.host) {
            self.store.reached.insert(DurablePath::DeposedLeader);
        }
        let Some(result) = result else {
            self.send_to_store(StoreEvent::Operation(running));
            return;
        };
        let StoreRequest { job, operation, .. } = *running.request;
        self.step_master(
            master.host,
            Input::StoreAnswer(Box::new(StoreAnswer {
                job,
                operation,
                result,
            })),
        );
    }
}

impl StoreModel {
    /// Executes an operation's next request. Returns the result after the last.
    fn execute_request(&mut self, running: &mut RunningOperation) -> Option<OperationResult> {
        let job = running.request.job;
        let job_dir = &running.request.job_dir.url;
        match &running.request.operation {
            &StoreOperation::Commit {
                epoch,
                step,
                shards,
            } => {
                let url = checkpoint_url(job_dir, epoch, step);
                if running.targets.is_some() {
                    self.bucket
                        .put_manifest(&url, CheckpointKey { job, epoch, step }, shards);
                    self.reached.insert(if shards > 1 {
                        DurablePath::ShardedCommit
                    } else {
                        DurablePath::WholeCommit
                    });
                    return Some(Ok(Vec::from_iter(self.bucket.record(&url))));
                }
                if !self.bucket.has_shards(&url, shards) {
                    return Some(Err(StoreFailure {
                        is_damage: true,
                        reason: "an object is missing".to_owned(),
                    }));
                }
                running.targets = Some(vec![url]);
                None
            }
            pruning @ StoreOperation::Prune { .. } => {
                let Some(targets) = &mut running.targets else {
                    let mut steps = self.bucket.list(job_dir);
                    steps.retain(|key, _| pruning.deletes(*key));
                    running.targets = Some(steps.into_values().rev().collect());
                    return None;
                };
                if targets
                    .last()
                    .is_some_and(|url| self.bucket.delete_next(url))
                {
                    targets.pop();
                    self.reached.insert(DurablePath::Pruning);
                }
                targets.is_empty().then_some(Ok(Vec::new()))
            }
            StoreOperation::List { limit } => {
                let steps = self.bucket.list(job_dir);
                let records = steps
                    .values()
                    .rev()
                    .filter_map(|url| self.bucket.record(url));
                Some(Ok(records.take(*limit).collect()))
            }
        }
    }
}
