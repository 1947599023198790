//! What a leader makes of the pace that ranks report.

use berth_agent_protocol::{AgentReport, Directive, TaskEvent};
use berth_replica::Input;
use berth_types::{
    CheckpointRecord, Epoch, GpuCondition, GpuDigest, GpuEvent, JobId, JobSpec, JobState, NodeId,
    StepTimes, TaskProgress, TimeClass,
};

use crate::cluster::{Cluster, exit, gang, key, running};

const RANKS: usize = 4;
const STEP_MS: u64 = 500;

/// A gang, and what its ranks have done so far.
struct Gang {
    job: JobId,
    /// By rank: its node, which is also the number of its agent's connection.
    nodes: Vec<u64>,
    step: u64,
    times: Vec<StepTimes>,
}

impl Gang {
    fn start(cluster: &mut Cluster, spec: JobSpec) -> Self {
        let master = cluster.leader();
        let job = cluster.submit(master, spec);
        let attempt = cluster.job(job).attempt.expect("it fits");
        let tasks = attempt.tasks.iter();
        let nodes: Vec<u64> = tasks.map(|t| u64::from(t.placement.node.0)).collect();
        for (rank, node) in (0..).zip(&nodes) {
            cluster.report(*node, key(job, 1, rank), running());
        }
        let times = vec![StepTimes::default(); nodes.len()];
        Self {
            job,
            nodes,
            step: 0,
            times,
        }
    }

    /// Every rank does a step, which takes as long as the slowest needs to compute, and then the exchange. What agents say
    /// of it, by connection.
    fn step(
        &mut self,
        compute_ms: &[u64],
        network_ms: u64,
        balances: bool,
    ) -> Vec<(u64, TaskEvent)> {
        self.step += 1;
        let last = compute_ms.iter().max().copied().unwrap_or(0);
        let ranks = self.times.iter_mut().zip(&self.nodes).zip(compute_ms);
        let said = (0..).zip(ranks).map(|(rank, ((times, node), compute))| {
            times.total_us += (last + network_ms) * 1_000;
            times.compute_us += compute * 1_000;
            times.network_us += network_ms * 1_000;
            times.samples += 32;
            let progress = TaskProgress {
                step: self.step,
                times: Some(*times),
                balances,
                ..TaskProgress::default()
            };
            let key = key(self.job, 1, rank);
            (*node, TaskEvent::Progress { key, progress })
        });
        said.collect()
    }
}

/// Three nodes with two GPUs each, and a gang that trains on two of them.
struct Training {
    cluster: Cluster,
    gang: Gang,
    balances: bool,
}

impl Training {
    fn start(shape: impl FnOnce(&mut JobSpec)) -> Self {
        Self::start_on(Cluster::new(1), shape)
    }

    fn start_on(mut cluster: Cluster, shape: impl FnOnce(&mut JobSpec)) -> Self {
        for (session, name) in [(1, "n1"), (2, "n2"), (3, "n3")] {
            cluster.connect(session, name, 7, Vec::new());
        }
        let mut spec = gang(RANKS as u32);
        shape(&mut spec);
        let gang = Gang::start(&mut cluster, spec);
        Self {
            cluster,
            gang,
            balances: false,
        }
    }

    fn step(&mut self, compute_ms: [u64; RANKS]) {
        let said = self.gang.step(&compute_ms, 0, self.balances);
        let last = compute_ms.iter().max().copied().unwrap_or(0);
        self.hear(said, last.max(STEP_MS));
    }

    /// Agents say this, and the time passes that it took.
    fn hear(&mut self, said: Vec<(u64, TaskEvent)>, took_ms: u64) {
        for (session, event) in said {
            self.report(session, vec![event]);
        }
        (1..=3).for_each(|session| self.report(session, Vec::new()));
        self.cluster.run(took_ms);
    }

    fn steps(&mut self, count: u64, compute_ms: [u64; RANKS]) {
        (0..count).for_each(|_| self.step(compute_ms));
    }

    fn report(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        let input = Input::AgentReport { session, report };
        let master = self.cluster.leader();
        self.cluster.inputs.push_back((master, input));
    }

    /// Agents go on, tasks do not.
    fn silence(&mut self, ms: u64) {
        for _ in 0..ms / 1_000 {
            (1..=3).for_each(|session| self.report(session, Vec::new()));
            self.cluster.run(1_000);
        }
    }

    /// Texts of the events of this kind.
    fn events(&self, kind: &str) -> Vec<String> {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let events = state.events.iter().filter(|event| event.kind == kind);
        events.map(|event| event.text.clone()).collect()
    }

    fn told(&mut self) -> Vec<Directive> {
        (1..=3)
            .flat_map(|session| self.cluster.told(session))
            .collect()
    }
}

#[test]
fn a_slow_rank_is_named_with_its_node_and_the_cause() {
    let mut training = Training::start(|spec| spec.restart.cure_slow = Some(false));
    training.steps(20, [400; RANKS]);
    assert_eq!(training.events("job.slow"), [""; 0]);
    training.steps(10, [400, 400, 400, 700]);
    let node = training.gang.nodes[3];
    let events = training.events("job.slow");
    let expected = format!("is slowed down by rank 3 on node n{node}, cause compute");
    assert!(
        matches!(&events[..], [text] if text.contains(&expected)),
        "{events:?}"
    );
    training.steps(40, [400; RANKS]);
    assert_eq!(training.events("job.recovered").len(), 1);
    assert_eq!(training.events("job.cured"), [""; 0]);
}

#[test]
fn a_slow_rank_s_gpu_says_what_holds_it_down() {
    let mut training = Training::start(|spec| spec.restart.cure_slow = Some(false));
    training.steps(20, [400; RANKS]);
    let hot = |gpu| GpuDigest {
        gpu,
        at_ms: 1,
        condition: GpuCondition::Answering,
        temp_c: Some(91),
        sm_mhz: Some(1_200),
        max_sm_mhz: Some(1_980),
        throttle: Some(0x20),
        ..GpuDigest::default()
    };
    let digests = GpuEvent::Digests(vec![hot(0), hot(1)]);
    training.report(training.gang.nodes[3], vec![TaskEvent::Gpu(digests)]);
    training.steps(10, [400, 400, 400, 700]);
    let events = training.events("job.slow");
    let expected = "is throttled at 1200 of 1980 MHz by heat, 91 °C";
    assert!(
        matches!(&events[..], [text] if text.ends_with(expected)),
        "{events:?}"
    );
}

#[test]
fn ranks_that_take_any_part_of_a_batch_get_one_by_their_speed() {
    let mut training = Training::start(|_| ());
    training.balances = true;
    training.steps(20, [400; RANKS]);
    training.told();
    let uneven = [400, 400, 400, 800];
    for _ in 0..25 {
        if training.events("job.cured").is_empty() {
            training.steps(1, uneven);
        }
    }
    training.steps(1, uneven);
    let shares: Vec<_> = training.told().into_iter().flat_map(|d| d.shares).collect();
    assert_eq!(shares.len(), 2, "one for each node of the gang");
    assert_eq!(shares[0], shares[1]);
    assert_eq!(shares[0].parts, [1142, 1142, 1142, 571]);
    // They are in force from a step on, and good as they are from then on.
    training.steps(shares[0].from_step - training.gang.step, uneven);
    training.steps(40, [457, 457, 457, 457]);
    let cured = training.events("job.cured");
    assert_eq!(cured.len(), 1, "{cured:?}");
    let gained = training.events("job.recovered");
    let expected = "needs 515 ms for a step since the mitigation, 800 ms before";
    assert!(
        matches!(&gained[..], [text] if text.ends_with(expected)),
        "{gained:?}"
    );
}

#[test]
fn the_next_leader_brings_a_batch_split_to_all_ranks() {
    let mut training = Training::start_on(Cluster::new(3), |_| ());
    training.balances = true;
    training.steps(20, [400; RANKS]);
    assert!((0..25).any(|_| {
        training.steps(1, [400, 400, 400, 800]);
        !training.events("job.cured").is_empty()
    }));
    training.cluster.change_leader();
    // The old leader's directives are lost.
    training.told();
    for node in 1..=3 {
        let ranks = (0..)
            .zip(&training.gang.nodes)
            .filter(|(_, on)| **on == node);
        let tasks = ranks.map(|(rank, _)| (key(training.gang.job, 1, rank), running()));
        training
            .cluster
            .connect(node, &format!("n{node}"), 7, tasks.collect());
    }
    training.steps(2, [400, 400, 400, 800]);
    let shares = training.told().into_iter().flat_map(|told| told.shares);
    assert_eq!(
        Vec::from_iter(shares.map(|shares| shares.parts)),
        [[1142, 1142, 1142, 571]; 2]
    );
}

#[test]
fn a_job_moves_away_from_a_slow_rank_once_that_costs_less_than_waiting_did() {
    let mut training = Training::start(|_| ());
    training.steps(20, [400; RANKS]);
    // Without a checkpoint everything would be done again.
    training.steps(40, [400, 400, 400, 800]);
    assert_eq!(training.events("job.cured"), [""; 0]);
    let record = CheckpointRecord {
        epoch: Epoch(1),
        step: training.gang.step,
        path: "/c".into(),
        bytes: 1,
        manifest_sha256: "ab".repeat(32),
        save_ms: 5,
    };
    let job = training.gang.job;
    let saved = TaskEvent::CheckpointVerified {
        job,
        record,
        trains_on: false,
    };
    training.report(training.gang.nodes[0], vec![saved]);
    training.steps(2, [400, 400, 400, 800]);
    assert_eq!(training.events("job.cured").len(), 1);
    let master = training.cluster.leader();
    let state = training.cluster.replicas[&master].state();
    let kept = &state.reservations[&training.gang.job].placements;
    let slow = NodeId(training.gang.nodes[3] as u32);
    assert!(kept.iter().all(|place| place.node != slow), "{kept:?}");
}

#[test]
fn a_job_that_hangs_shows_its_stacks_and_is_ended_by_its_timeout() {
    let mut training = Training::start(|spec| spec.restart.hang_timeout_ms = Some(20_000));
    training.steps(10, [400; RANKS]);
    training.told();
    training.silence(4_000);
    assert_eq!(training.events("job.hangs"), [""; 0]);
    training.silence(3_000);
    assert_eq!(training.events("job.hangs").len(), 1);
    let shown = training.told().into_iter().flat_map(|d| d.show_stacks);
    assert_eq!(shown.count(), RANKS);
    training.silence(15_000);
    assert_eq!(training.events("job.hung").len(), 1);
    for (rank, node) in (0..).zip(training.gang.nodes.clone()) {
        training
            .cluster
            .report(node, key(training.gang.job, 1, rank), exit(143));
    }
    let view = training.cluster.job(training.gang.job);
    assert_eq!((view.restarts, view.state), (1, JobState::Starting));
}

#[test]
fn what_slow_ranks_cost_is_in_the_ledger() {
    let mut training = Training::start(|spec| spec.restart.cure_slow = Some(false));
    training.steps(20, [400; RANKS]);
    let straggled = |training: &Training| {
        let state = training.cluster.replicas[&training.cluster.leader()].state();
        let account = &state.accounts[&training.gang.job];
        (account.ledger[TimeClass::Straggling], account.sum())
    };
    assert_eq!(straggled(&training).0, 0);
    let before = straggled(&training).1;
    // Steps come each half a second here, whatever they say that they take: a fifth of each was waiting.
    training.steps(100, [400, 400, 400, 500]);
    let (waited, held) = straggled(&training);
    let part = waited as f64 / (held - before) as f64;
    assert!((0.15..=0.2).contains(&part), "{part}");
}

#[test]
fn a_node_that_slows_two_jobs_down_is_to_blame_itself() {
    let shape = |spec: &mut JobSpec| {
        (spec.groups[0].min_workers, spec.groups[0].max_workers) = (3, 3);
        spec.restart.cure_slow = Some(false);
    };
    let mut training = Training::start(shape);
    let mut spec = gang(0);
    shape(&mut spec);
    let mut other = Gang::start(&mut training.cluster, spec);
    let shared = |node: &&u64| other.nodes.contains(node);
    let shared = *training
        .gang
        .nodes
        .iter()
        .find(shared)
        .expect("one node has both");
    let mut steps = |training: &mut Training, count: u64, there_ms: u64| {
        for _ in 0..count {
            let mut said = Vec::new();
            for gang in [&mut training.gang, &mut other] {
                let takes = |node: &u64| if *node == shared { there_ms } else { 400 };
                let compute_ms: Vec<u64> = gang.nodes.iter().map(takes).collect();
                said.extend(gang.step(&compute_ms, 0, false));
            }
            training.hear(said, there_ms.max(STEP_MS));
        }
    };
    steps(&mut training, 20, 400);
    assert_eq!(training.events("node.suspect"), [""; 0]);
    steps(&mut training, 12, 700);
    assert_eq!(training.events("job.slow").len(), 2);
    let events = training.events("node.suspect");
    let why = "2 jobs have stragglers on this node";
    assert!(
        matches!(&events[..], [text] if text.contains(&format!("n{shared} ")) && text.ends_with(why)),
        "{events:?}"
    );
}

#[test]
fn a_gang_that_is_slow_as_a_whole_goes_on_elsewhere() {
    let mut training =
        Training::start(|spec| (spec.groups[0].min_workers, spec.groups[0].max_workers) = (2, 2));
    let step = |training: &mut Training, network_ms| {
        let said = training.gang.step(&[400, 400], network_ms, false);
        training.hear(said, 400 + network_ms);
    };
    (0..30).for_each(|_| step(&mut training, 100));
    assert_eq!(training.events("job.slow"), [""; 0]);
    (0..40).for_each(|_| step(&mut training, 500));
    let job = training.gang.job;
    let record = CheckpointRecord {
        epoch: Epoch(1),
        step: training.gang.step,
        path: "/c".into(),
        bytes: 1,
        manifest_sha256: "ab".repeat(32),
        save_ms: 5,
    };
    let saved = TaskEvent::CheckpointVerified {
        job,
        record,
        trains_on: false,
    };
    training.report(training.gang.nodes[0], vec![saved]);
    (0..2).for_each(|_| step(&mut training, 500));
    let events = training.events("job.slow");
    assert!(
        matches!(&events[..], [text] if text.contains("all its ranks, cause network")),
        "{events:?}"
    );
    assert_eq!(training.events("job.cured").len(), 1);
    let master = training.cluster.leader();
    let kept = &training.cluster.replicas[&master].state().reservations[&job].placements;
    let before = &training.gang.nodes;
    assert!(
        kept.iter()
            .all(|place| !before.contains(&u64::from(place.node.0))),
        "{kept:?}"
    );
}
