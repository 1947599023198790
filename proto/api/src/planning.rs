//! What another scheduler or simulator tells to have a round planned by one of Berth's policies.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{
    Fault, GroupSpec, JobId, JobSpec, MILLI, NodeId, NodeSpec, QueueRules, Resources, TaskPlacement,
};

/// Most nodes in one question.
pub const MAX_KNOWN_NODES: usize = 100_000;
/// Most jobs in one question: a round looks at no more.
pub const MAX_KNOWN_JOBS: usize = 100_000;
/// Most queues in one question: a round looks at all of them.
pub const MAX_KNOWN_QUEUES: usize = 1_000;
/// Most speeds of one job.
pub const MAX_SPEEDS: usize = 1_024;
/// Latest time and longest duration: a thousand years, also after 1970.
pub const MAX_MS: u64 = 1 << 45;
/// Longest name of a session, and of a policy with its settings, in bytes.
pub const MAX_CHOICE_BYTES: usize = 1_024;
/// Most faults that are told at once, and most characters of what each one quotes: gRPC has 8 KiB for them.
const MAX_FAULTS: usize = 8;
const MAX_QUOTED: usize = 100;

/// A cluster at one moment, and who is to decide about it. Times are milliseconds on the caller's clock.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Question {
    /// Whose memory the policy uses; none if empty.
    pub session: String,
    /// The policy's name with its settings; the usual one if empty.
    pub policy: String,
    /// Where all randomness comes from.
    pub seed: u64,
    /// Now.
    pub now_ms: u64,
    /// Those that can be used, and those that still run something.
    pub nodes: Vec<KnownNode>,
    /// Those that run or wait.
    pub jobs: Vec<KnownJob>,
    /// Rules of queues, by name.
    pub queues: Vec<(String, QueueRules)>,
}

/// A node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KnownNode {
    /// From 1.
    pub id: NodeId,
    /// What it offers.
    pub spec: NodeSpec,
    /// It takes nothing new.
    pub draining: bool,
}

/// A job that runs or waits.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KnownJob {
    /// From 1, and higher the later it came.
    pub id: JobId,
    /// What was submitted.
    pub spec: JobSpec,
    /// When.
    pub submitted_ms: u64,
    /// Where it runs, by rank; it waits if empty.
    pub tasks: Vec<TaskPlacement>,
    /// Since when it has run there, or waited.
    pub since_ms: u64,
    /// Not to be started before this time.
    pub not_before_ms: u64,
    /// How long it ran before it was last stopped, in all; that work is saved.
    pub ran_ms: u64,
    /// Starts after the first one.
    pub restarts: u32,
    /// What a restart takes before work goes on.
    pub restart_ms: u64,
    /// How fast it is where; unknown if empty.
    pub speeds: Vec<KnownSpeed>,
    /// What is left to do, in the unit of `speeds`.
    pub work_left: Option<f64>,
}

/// What a job gets done with so many workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KnownSpeed {
    /// As nodes call it; empty for all models that no other entry names.
    pub gpu_model: String,
    /// Of all groups, from 1.
    pub workers: u32,
    /// Units of work per second, above 0.
    pub per_s: f64,
}

/// What is left of a node.
#[derive(Default)]
struct Room {
    milligpu: Vec<u32>,
    millicpu: u32,
    mem_bytes: u64,
}

impl Question {
    /// The first faults of the question by itself. If there are none, everything that runs fits where it is said to run.
    pub fn faults(&self) -> Vec<Fault> {
        let mut faults = Vec::new();
        for (field, found, most, unit) in [
            ("session", self.session.len(), MAX_CHOICE_BYTES, "bytes"),
            ("policy", self.policy.len(), MAX_CHOICE_BYTES, "bytes"),
            ("nodes", self.nodes.len(), MAX_KNOWN_NODES, "nodes"),
            ("jobs", self.jobs.len(), MAX_KNOWN_JOBS, "jobs"),
            ("queues", self.queues.len(), MAX_KNOWN_QUEUES, "queues"),
        ] {
            if found > most {
                let what = format!("{found} {unit}");
                faults.push(Fault::new(field, what, format!("at most {most}")));
                return faults;
            }
        }
        time_fault("now_ms", self.now_ms, &mut faults);
        let mut room = self.node_faults(&mut faults);
        self.job_faults(&mut room, &mut faults);
        self.queue_faults(&mut faults);
        faults.truncate(MAX_FAULTS);
        for fault in &mut faults {
            fault.what = fault.what.chars().take(MAX_QUOTED).collect();
        }
        faults
    }

    /// Returns what the nodes have.
    fn node_faults(&self, faults: &mut Vec<Fault>) -> BTreeMap<NodeId, Room> {
        let mut room = BTreeMap::new();
        let mut names = BTreeSet::new();
        for (i, node) in self.nodes.iter().enumerate() {
            if faults.len() >= MAX_FAULTS {
                break;
            }
            let at = format!("nodes[{i}]");
            faults.extend(within(&format!("{at}.spec"), node.spec.faults()));
            if !names.insert(&node.spec.name) {
                let what = format!("`{}` is there twice", node.spec.name);
                let hint = "give each node a name of its own";
                faults.push(Fault::new(format!("{at}.spec.name"), what, hint));
            }
            let offered = Room {
                milligpu: vec![MILLI; node.spec.gpus.len()],
                millicpu: node.spec.millicpu,
                mem_bytes: node.spec.mem_bytes,
            };
            let is_known = room.insert(node.id, offered).is_some();
            id_fault(&at, u64::from(node.id.0), is_known, faults);
        }
        room
    }

    fn job_faults(&self, room: &mut BTreeMap<NodeId, Room>, faults: &mut Vec<Fault>) {
        let mut ids = BTreeSet::new();
        for (i, job) in self.jobs.iter().enumerate() {
            if faults.len() >= MAX_FAULTS {
                return;
            }
            let at = format!("jobs[{i}]");
            id_fault(&at, job.id.0, !ids.insert(job.id), faults);
            for (field, ms) in [
                ("submitted_ms", job.submitted_ms),
                ("since_ms", job.since_ms),
            ] {
                if ms > self.now_ms {
                    let what = format!("{ms} is later than now_ms, {}", self.now_ms);
                    let hint = "all times are milliseconds on one clock";
                    faults.push(Fault::new(format!("{at}.{field}"), what, hint));
                }
            }
            for (field, ms) in [
                ("not_before_ms", job.not_before_ms),
                ("ran_ms", job.ran_ms),
                ("restart_ms", job.restart_ms),
            ] {
                time_fault(&format!("{at}.{field}"), ms, faults);
            }
            job.speed_faults(&at, faults);
            let of_spec = job.spec.faults();
            let is_sound = of_spec.is_empty();
            let of_spec = of_spec.into_iter().map(as_in_message).collect();
            faults.extend(within(&format!("{at}.spec"), of_spec));
            if is_sound && !job.tasks.is_empty() {
                let fault = job.sizes_fault().or_else(|| job.place(room));
                faults.extend(fault.map(|fault| fault.within(&at)));
            }
        }
    }

    fn queue_faults(&self, faults: &mut Vec<Fault>) {
        let mut names = BTreeSet::new();
        for (i, (name, rules)) in self.queues.iter().enumerate() {
            let at = format!("queues[{i}]");
            faults.extend(within(&at, rules.faults(name)));
            if !names.insert(name) {
                let what = format!("`{name}` is there twice");
                faults.push(Fault::new(format!("{at}.name"), what, "name each one once"));
            }
        }
    }
}

impl KnownJob {
    fn speed_faults(&self, at: &str, faults: &mut Vec<Fault>) {
        if self.speeds.len() > MAX_SPEEDS {
            let what = format!("{} speeds", self.speeds.len());
            let hint = format!("at most {MAX_SPEEDS}");
            faults.push(Fault::new(format!("{at}.speeds"), what, hint));
            return;
        }
        for (i, speed) in self.speeds.iter().enumerate() {
            let at = format!("{at}.speeds[{i}]");
            if speed.workers == 0 {
                let field = format!("{at}.workers");
                faults.push(Fault::new(field, "0", "from 1"));
            }
            if !(speed.per_s.is_finite() && speed.per_s > 0.0) {
                let field = format!("{at}.per_s");
                let hint = "above 0; leave out what is not known";
                faults.push(Fault::new(field, speed.per_s.to_string(), hint));
            }
        }
        let Some(left) = self.work_left else { return };
        let field = || format!("{at}.work_left");
        if !(left.is_finite() && left >= 0.0) {
            faults.push(Fault::new(field(), left.to_string(), "0 or more"));
        } else if self.speeds.is_empty() {
            let hint = "give speeds, or say in spec.expected_ms how long it runs in all";
            faults.push(Fault::new(field(), "says nothing without speeds", hint));
        }
    }

    /// Ranks count from 0, groups come in order, each as large as it may be.
    fn sizes_fault(&self) -> Option<Fault> {
        let mut workers = vec![0u32; self.spec.groups.len()];
        let mut group = 0;
        for (rank, task) in (0u32..).zip(&self.tasks) {
            let known = workers.get_mut(usize::from(task.group));
            let (Some(count), true) = (known, task.rank.0 == rank && task.group >= group) else {
                let what = format!("rank {} of group {}", task.rank, task.group);
                let hint = "ranks count from 0 without gaps, groups come as in the spec";
                return Some(Fault::new(format!("tasks[{rank}]"), what, hint));
            };
            *count += 1;
            group = task.group;
        }
        let mut sizes = self.spec.groups.iter().zip(workers);
        let is_off = |(group, count): &(&GroupSpec, u32)| {
            !(group.min_workers..=group.max_workers).contains(count)
        };
        let (group, count) = sizes.find(is_off)?;
        let what = format!("group {} has {count} workers", group.name);
        let hint = format!("from {} to {}", group.min_workers, group.max_workers);
        Some(Fault::new("tasks", what, hint))
    }

    /// Takes what the tasks hold; the first one that does not fit is at fault.
    fn place(&self, room: &mut BTreeMap<NodeId, Room>) -> Option<Fault> {
        let mut tasks = self.tasks.iter().enumerate();
        tasks.find_map(|(i, task)| {
            let resources = &self.spec.groups.get(usize::from(task.group))?.resources;
            let fault = match room.get_mut(&task.node) {
                Some(room) => room.take(resources, task),
                None => {
                    let what = format!("there is no node {}", task.node);
                    let hint = "list it in nodes, or say that the job waits";
                    Some(Fault::new("node", what, hint))
                }
            };
            fault.map(|fault| fault.within(&format!("tasks[{i}]")))
        })
    }
}

impl Room {
    fn take(&mut self, resources: &Resources, task: &TaskPlacement) -> Option<Fault> {
        let share = resources.milligpu.min(MILLI);
        let is_whole = task.gpus.len() == resources.devices() as usize
            && task.gpus.is_sorted_by(|a, b| a.gpu < b.gpu)
            && task.gpus.iter().all(|held| held.milligpu == share);
        if !is_whole {
            let what = format!("not the {} milligpu that it asks for", resources.milligpu);
            let hint = format!("{} different GPUs, ascending", resources.devices());
            let hint = format!("{hint}, with {share} milligpu of each");
            return Some(Fault::new("gpus", what, hint));
        }
        for (i, held) in task.gpus.iter().enumerate() {
            let left = self.milligpu.get_mut(usize::from(held.gpu));
            match left.and_then(|left| Some((left.checked_sub(held.milligpu)?, left))) {
                Some((rest, left)) => *left = rest,
                None => {
                    let what = format!("GPU {} of node {} is not free", held.gpu, task.node);
                    let hint = "indices count from 0; no GPU is held for more than 1000 milligpu";
                    return Some(Fault::new(format!("gpus[{i}]"), what, hint));
                }
            }
        }
        let millicpu = self.millicpu.checked_sub(resources.millicpu);
        let mem_bytes = self.mem_bytes.checked_sub(resources.mem_bytes);
        let (Some(millicpu), Some(mem_bytes)) = (millicpu, mem_bytes) else {
            let what = format!("node {} has too little CPU or memory left", task.node);
            let hint = "say what the node has, or leave both out of the jobs' resources";
            return Some(Fault::new("node", what, hint));
        };
        (self.millicpu, self.mem_bytes) = (millicpu, mem_bytes);
        None
    }
}

fn time_fault(field: &str, ms: u64, faults: &mut Vec<Fault>) {
    if ms > MAX_MS {
        let hint = format!("at most {MAX_MS}, which is a thousand years");
        faults.push(Fault::new(field, format!("{ms} ms"), hint));
    }
}

fn id_fault(at: &str, id: u64, is_known: bool, faults: &mut Vec<Fault>) {
    let what = match (id, is_known) {
        (0, _) => "missing".to_owned(),
        (_, true) => format!("{id} is there twice"),
        (_, false) => return,
    };
    let hint = "give each one a number of its own, from 1";
    faults.push(Fault::new(format!("{at}.id"), what, hint));
}

/// Faults of specs name the keys of job files, which count GPUs; the message counts thousandths.
fn as_in_message(mut fault: Fault) -> Fault {
    if let Some(resources) = fault.field.strip_suffix(".gpus") {
        fault.field = format!("{resources}.milligpu");
    }
    fault
}

fn within(parent: &str, faults: Vec<Fault>) -> impl Iterator<Item = Fault> {
    faults.into_iter().map(move |fault| fault.within(parent))
}
