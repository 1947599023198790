//! GPUs by kind, and the jobs that are moved around on them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::estimate::Insight;
use berth_planner::health;
use berth_planner::policy::View;
use berth_planner::{Job, Node};
use berth_types::{
    Admission, AttemptPhase, GpuShare, GroupSpec, JobId, MILLI, NodeId, Offer, TaskPlacement,
};

use super::host::Host;

const GIB: u64 = 1 << 30;

/// Nodes with GPUs of the same model, memory and count, which take the same jobs.
#[derive(Clone, Debug, PartialEq)]
pub struct Kind {
    /// GPU model, as nodes report it.
    pub gpu_model: String,
    /// Memory that each GPU has at least, in bytes.
    pub gpu_mem_bytes: u64,
    /// GPUs of each node.
    pub gpus_per_node: u32,
    /// Labels that all nodes have.
    pub labels: BTreeMap<String, String>,
    /// Which jobs they take.
    pub admission: Admission,
    /// CPUs, in thousandths, and bytes of host memory for each GPU where there are most.
    pub host_per_gpu: (f64, f64),
    /// The nodes.
    pub nodes: Vec<KindNode>,
}

/// A node with the GPUs that may be given to jobs here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KindNode {
    /// The node.
    pub node: NodeId,
    /// Indices of its GPUs that no other job holds.
    pub gpus: Vec<u16>,
    /// How many more there are that nobody gets anew.
    pub spared: u32,
    /// CPUs and memory that no other job holds.
    pub host: Host,
}

/// A job that may get any number of whole GPUs of one kind.
#[derive(Clone, Debug)]
pub struct Managed<'a> {
    /// Its record.
    pub job: &'a Arc<Job>,
    /// What is known of it.
    pub insight: Option<&'a Arc<Insight>>,
    /// Fewest and most GPUs.
    pub bounds: (u32, u32),
    /// What it holds now: index of the kind, and GPUs by node.
    pub held: Option<Held>,
    /// True if it must stay as it is: it is being launched or stopped, waits for its reserved place or for the size that somebody
    /// has asked for, or backs off.
    pub pinned: bool,
    /// How many of the GPUs that it holds are spared: it may stay on them, but nobody gets them anew.
    pub spared: u32,
    /// True if it is of another shape: it gets room, and where it sits in it is the planner's to find.
    pub is_other: bool,
    /// For one of another shape: indices of the kinds on which it can start.
    pub fits_on: Vec<usize>,
    /// For one that runs and [selects nodes](berth_types::GroupSpec::selects_nodes): those of its kind, and of its domain, that it
    /// may use.
    pub only_on: Option<BTreeSet<NodeId>>,
    /// True if it stays where it is until it ends, or for long.
    pub stays: bool,
}

/// GPUs that a job holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// Index of the kind.
    pub kind: usize,
    /// Ascending by node and GPU.
    pub gpus: Vec<(NodeId, u16)>,
}

/// What there is.
#[derive(Clone, Debug)]
pub struct Fleet<'a> {
    pub(super) view: &'a View,
    /// In the order in which nodes of them first registered.
    pub kinds: Vec<Kind>,
    /// In the order of submission.
    pub jobs: Vec<Managed<'a>>,
    /// Pending jobs of other shapes, in the order of their turn.
    pub others: Vec<JobId>,
    /// GPUs whose clocks hardware holds down, with the share that is left of the speed that half of their kind have.
    pub slowed: BTreeMap<(NodeId, u16), f64>,
    /// What jobs may have together. Empty unless a policy looks at that.
    pub limits: Vec<Limit>,
}

/// Jobs that may not have more GPUs than so many together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// By index, the first to get some first.
    pub jobs: Vec<usize>,
    /// GPUs.
    pub gpus: u32,
}

impl<'a> Fleet<'a> {
    /// Sorts nodes and jobs out.
    pub fn of(view: &'a View) -> Self {
        Self::among(view, |_| true, &[])
    }

    /// The same with only some of the jobs that wait, and without some free GPUs.
    pub fn among(
        view: &'a View,
        is_wanted: impl Fn(&Job) -> bool,
        without: &[(NodeId, u16)],
    ) -> Self {
        let (kinds, kind_of) = kinds(view);
        let mut fleet = Self {
            view,
            slowed: slowed(view, &kinds),
            kinds,
            jobs: Vec::new(),
            others: Vec::new(),
            limits: Vec::new(),
        };
        let mut taken: Vec<(NodeId, u16)> = without.to_vec();
        let mut hosted: BTreeMap<NodeId, Host> = BTreeMap::new();
        // Arrays have no places of their own, and who waits for others is not to have one.
        let counts = |job: &&Arc<Job>| {
            let has_place = job.attempt.is_some() || view.state.reservations.contains_key(&job.id);
            has_place || job.is_free() && is_wanted(job)
        };
        for job in view.state.jobs.values().filter(counts) {
            match managed(job, view, &kind_of) {
                Some(managed) => fleet.jobs.push(managed),
                None => {
                    taken.extend(places(job, view));
                    for placement in placements(job, view) {
                        let group = job.spec.groups.get(usize::from(placement.group));
                        let needed = group.map_or(Host::default(), |g| Host::needed(&g.resources));
                        let hosted = hosted.entry(placement.node).or_default();
                        *hosted = hosted.with(needed);
                    }
                }
            }
        }
        fleet.count_once();
        fleet.others = (view.state.pending.iter().map(|key| key.job))
            .filter(|id| view.state.jobs.get(id).is_some_and(|job| is_wanted(job)))
            .filter(|id| fleet.position(*id).is_none())
            .collect();
        // What uses a GPU that is out of service leaves it by itself, at its next checkpoint.
        for (node, gpu) in blocked(view) {
            let holds = |held: &Held| held.gpus.contains(&(node, gpu));
            let mut jobs = fleet.jobs.iter_mut();
            match jobs.find(|job| job.held.as_ref().is_some_and(holds)) {
                Some(job) => job.pinned = true,
                None => taken.push((node, gpu)),
            }
        }
        for (node, gpu) in taken {
            fleet.withdraw(node, gpu);
        }
        fleet.host(&hosted);
        fleet
    }

    /// Counts what others hold of the CPUs and the memory, by node.
    fn host(&mut self, others: &BTreeMap<NodeId, Host>) {
        for kind in &mut self.kinds {
            for node in &mut kind.nodes {
                if let Some(held) = others.get(&node.node) {
                    node.host = node.host.without(*held);
                }
                if node.gpus.is_empty() {
                    continue;
                }
                let per_gpu = |amount: i64| amount.max(0) as f64 / node.gpus.len() as f64;
                let (cpu, mem) = kind.host_per_gpu;
                let (here, there) = (per_gpu(node.host.millicpu), per_gpu(node.host.mem_bytes));
                kind.host_per_gpu = (cpu.max(here), mem.max(there));
            }
        }
    }

    /// Share of its speed that a job has on the GPUs that it holds: a gang is as fast as its slowest one.
    pub fn pace(&self, job: &Managed<'_>) -> f64 {
        let gpus = job.held.iter().flat_map(|held| &held.gpus);
        gpus.filter_map(|gpu| self.slowed.get(gpu))
            .fold(1.0, |least, pace| least.min(*pace))
    }

    /// The same, with running jobs pinned of which nobody knows how fast they would be elsewhere: no change would have a
    /// known gain.
    pub fn keeping_unknown(mut self) -> Self {
        for job in &mut self.jobs {
            let is_known = job.insight.is_some_and(|insight| insight.speed.is_some());
            job.stays |= job.held.is_some() && !is_known;
            job.pinned |= job.stays;
        }
        self
    }

    /// True if a job may get GPUs of the kind with this index.
    pub fn suits(&self, job: &Managed<'_>, kind: usize) -> bool {
        match job.is_other {
            true => job.fits_on.contains(&kind),
            false => job.suits(&self.kinds[kind]),
        }
    }

    /// The same without these GPUs. Who is free to change and has some may keep them.
    pub fn sparing(mut self, gpus: impl Iterator<Item = (NodeId, u16)>) -> Self {
        for (node, gpu) in gpus {
            let holds = |held: &Held| held.gpus.contains(&(node, gpu));
            let mut jobs = self.jobs.iter_mut();
            match jobs.find(|job| job.held.as_ref().is_some_and(holds)) {
                Some(job) if job.pinned => continue,
                Some(job) => job.spared += 1,
                None => {}
            }
            if self.withdraw(node, gpu)
                && let Some(found) = self.node_mut(node)
            {
                found.spared += 1;
            }
        }
        self
    }

    /// The same once these jobs have decided to keep what is spared.
    pub fn keeping_spared(&self, jobs: impl Iterator<Item = usize>) -> Cow<'_, Self> {
        let mut fleet = Cow::Borrowed(self);
        for index in jobs.filter(|&index| self.jobs[index].spared > 0) {
            let fleet = fleet.to_mut();
            fleet.jobs[index].pinned = true;
            let held = fleet.jobs[index].held.clone();
            for (node, gpu) in held.into_iter().flat_map(|held| held.gpus) {
                if let Some(found) = fleet.node_mut(node)
                    && let Err(at) = found.gpus.binary_search(&gpu)
                {
                    found.gpus.insert(at, gpu);
                }
            }
        }
        fleet
    }

    /// A job that moves to a reserved place holds it together with whoever is leaving it: each GPU counts for one of them.
    fn count_once(&mut self) {
        let mut counted = BTreeSet::new();
        for job in self.jobs.iter_mut().filter(|job| job.pinned) {
            if let Some(held) = &mut job.held {
                held.gpus.retain(|gpu| counted.insert(*gpu));
            }
            job.held.take_if(|held| held.gpus.is_empty());
        }
    }

    /// GPUs of each kind without those of jobs that stay.
    pub fn open(&self) -> Vec<u32> {
        let mut open: Vec<u32> = self.kinds.iter().map(Kind::gpus).collect();
        let staying = self.jobs.iter().filter(|job| job.stays);
        for (kind, gpus) in staying.filter_map(Managed::share) {
            open[kind] = open[kind].saturating_sub(gpus);
        }
        open
    }

    /// Index of a job.
    pub fn position(&self, job: JobId) -> Option<usize> {
        self.jobs
            .binary_search_by_key(&job, |managed| managed.job.id)
            .ok()
    }

    fn node_mut(&mut self, node: NodeId) -> Option<&mut KindNode> {
        self.kinds.iter_mut().find_map(|kind| {
            let at = kind.nodes.binary_search_by_key(&node, |own| own.node);
            kind.nodes.get_mut(at.ok()?)
        })
    }

    /// True if it was there.
    fn withdraw(&mut self, node: NodeId, gpu: u16) -> bool {
        let Some(found) = self.node_mut(node) else {
            return false;
        };
        let before = found.gpus.len();
        found.gpus.retain(|&known| known != gpu);
        found.gpus.len() < before
    }
}

impl Kind {
    /// GPUs that can be given to jobs.
    pub fn gpus(&self) -> u32 {
        self.nodes.iter().map(|node| node.gpus.len() as u32).sum()
    }

    /// GPUs that workers with these needs could have at once: there may be CPUs or memory for fewer than there are.
    pub fn gpus_for(&self, needed: &Host) -> u32 {
        let nodes = self.nodes.iter();
        let gpus = nodes.map(|node| node.host.holds(needed).min(node.gpus.len()) as u32);
        gpus.sum()
    }

    /// Nodes that so many GPUs span if they are packed.
    pub fn span(&self, gpus: u32) -> u32 {
        let least = gpus.div_ceil(self.gpus_per_node.max(1));
        let own = self.nodes.iter().map(|node| node.gpus.len() as u32);
        let whole = own.clone().filter(|own| *own == self.gpus_per_node);
        if whole.take(least as usize).count() == least as usize {
            return least;
        }
        let sums = sums(own.collect());
        let last = sums.iter().position(|sum| *sum >= gpus);
        // Who has more than there is to give sits on whole nodes.
        last.map_or(least, |last| last as u32 + 1)
    }

    /// Sizes worth trying, ascending: powers of two up to a node, a node, and whole nodes. A node of which GPUs are spared is whole
    /// without them.
    pub fn sizes(&self) -> Vec<u32> {
        let each = self.gpus_per_node;
        let gpus = |node: &KindNode| node.gpus.len() as u32;
        let most = self.nodes.iter().map(gpus).max().unwrap_or(0);
        let whole = self.nodes.iter();
        let whole = whole.filter(|node| gpus(node) > 0 && gpus(node) + node.spared == each);
        let whole: Vec<u32> = whole.map(gpus).collect();
        let within = (0..31).map(|power| 1u32 << power);
        let within = within.take_while(|size| *size < each && *size <= most);
        let mut sizes: Vec<u32> = within.chain(sums(whole.clone())).collect();
        sizes.extend(whole);
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }
}

impl Offer for Kind {
    fn name(&self) -> Option<&str> {
        None
    }

    fn admission(&self) -> Option<&Admission> {
        Some(&self.admission)
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        std::iter::once((&*self.gpu_model, self.gpu_mem_bytes, self.gpus_per_node))
    }
}

impl Managed<'_> {
    /// True if it may have GPUs of this kind, unless it is of another shape.
    pub fn suits(&self, kind: &Kind) -> bool {
        match &self.only_on {
            Some(nodes) => kind.nodes.iter().any(|own| nodes.contains(&own.node)),
            None => (self.job.spec.groups.iter()).all(|group| group.constraints().allow(kind)),
        }
    }

    /// True if it may have GPUs of this node, given that its kind suits.
    pub fn may_use(&self, node: NodeId) -> bool {
        (self.only_on.as_ref()).is_none_or(|nodes| nodes.contains(&node))
    }

    /// CPUs and host memory that each of its workers needs. What those of another shape need is the planner's to find.
    pub fn needed(&self) -> Host {
        match self.job.spec.groups.as_slice() {
            [group] if !self.is_other => Host::needed(&group.resources),
            _ => Host::default(),
        }
    }

    /// So many GPUs' share of the CPUs or of the memory, whichever its workers need more of, in GPUs.
    fn weight(&self, kind: &Kind, gpus: u32) -> f64 {
        let needed = self.needed();
        let (cpu, mem) = kind.host_per_gpu;
        let share = |needed: i64, per_gpu: f64| match needed {
            0 => 0.0,
            _ => f64::from(gpus) * needed as f64 / per_gpu,
        };
        share(needed.millicpu, cpu).max(share(needed.mem_bytes, mem))
    }

    /// GPUs that are of no use to others once it has so many: more than it has, if it takes more than their share of the CPUs or
    /// of the memory.
    pub fn takes(&self, kind: &Kind, gpus: u32) -> u32 {
        // The nearest number, as the errors of many jobs would add up.
        gpus.max(self.weight(kind, gpus).round() as u32)
    }

    /// True if there are nodes that have enough for each of its workers.
    pub fn is_served(&self, kind: &Kind) -> bool {
        self.weight(kind, 1) <= f64::from(kind.gpus_per_node)
    }

    /// GPUs held now, and their kind.
    pub fn share(&self) -> Option<(usize, u32)> {
        self.held
            .as_ref()
            .map(|held| (held.kind, held.gpus.len() as u32))
    }
}

/// What the first, the first two, and so on have together, the largest first.
fn sums(mut gpus: Vec<u32>) -> Vec<u32> {
    gpus.sort_unstable_by(|a, b| b.cmp(a));
    let mut sum = 0;
    for gpus in &mut gpus {
        sum += *gpus;
        *gpus = sum;
    }
    gpus
}

/// Nodes in service by kind, and the index of each node's kind.
fn kinds(view: &View) -> (Vec<Kind>, BTreeMap<NodeId, usize>) {
    let mut kinds: Vec<Kind> = Vec::new();
    let mut kind_of: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in view
        .state
        .nodes
        .values()
        .filter(|node| node.is_schedulable())
    {
        let Some((gpu_model, gpu_mem_bytes)) = alike(node) else {
            continue;
        };
        let gpus_per_node = node.spec.gpus.len() as u32;
        // Drivers reserve a little more or less of it.
        let same = |kind: &Kind| {
            (&*kind.gpu_model, kind.gpus_per_node) == (gpu_model, gpus_per_node)
                && kind.gpu_mem_bytes.div_ceil(GIB) == gpu_mem_bytes.div_ceil(GIB)
                && kind.admission.is_like(&node.spec.admission)
        };
        let index = kinds.iter().position(same).unwrap_or_else(|| {
            kinds.push(Kind {
                gpu_model: gpu_model.to_owned(),
                gpu_mem_bytes,
                gpus_per_node,
                labels: node.spec.labels.clone(),
                admission: node.spec.admission.clone(),
                host_per_gpu: (0.0, 0.0),
                nodes: Vec::new(),
            });
            kinds.len() - 1
        });
        kind_of.insert(node.id, index);
        let kind = &mut kinds[index];
        (kind.labels).retain(|name, value| node.spec.labels.get(name) == Some(value));
        kind.gpu_mem_bytes = kind.gpu_mem_bytes.min(gpu_mem_bytes);
        kind.nodes.push(KindNode {
            node: node.id,
            gpus: (0..node.spec.gpus.len() as u16).collect(),
            spared: 0,
            host: Host::of(&node.spec),
        });
    }
    (kinds, kind_of)
}

fn slowed(view: &View, kinds: &[Kind]) -> BTreeMap<(NodeId, u16), f64> {
    let digests = view.telemetry.iter();
    let digests = digests.flat_map(|(node, digests)| digests.iter().map(|d| (*node, d)));
    let paces = digests.map(|(node, digest)| ((node, digest.gpu), health::pace(digest)));
    let mut slowed: BTreeMap<(NodeId, u16), f64> = paces.filter(|(_, pace)| *pace < 1.0).collect();
    if slowed.is_empty() {
        return slowed;
    }
    // Where all have to do with less, nobody would be better off elsewhere.
    for kind in kinds {
        let gpus =
            (kind.nodes.iter()).flat_map(|node| node.gpus.iter().map(|gpu| (node.node, *gpu)));
        let gpus: Vec<(NodeId, u16)> = gpus.collect();
        let pace = |gpu| slowed.get(gpu).copied().unwrap_or(1.0);
        let mut paces: Vec<f64> = gpus.iter().map(pace).collect();
        let half = paces.len() / 2;
        let (_, usual, _) = paces.select_nth_unstable_by(half, f64::total_cmp);
        for gpu in &gpus {
            slowed
                .entry(*gpu)
                .and_modify(|pace| *pace /= usual.max(f64::MIN_POSITIVE));
        }
    }
    slowed.retain(|_, pace| *pace < 1.0);
    slowed
}

/// GPUs out of service on nodes that are in service.
fn blocked(view: &View) -> impl Iterator<Item = (NodeId, u16)> + '_ {
    let known = view.state.health.keys();
    let nodes = known.filter_map(|id| view.state.nodes.get(id));
    nodes.flat_map(|node| {
        let gpus = 0..node.spec.gpus.len() as u16;
        gpus.filter(|gpu| node.is_blocked(*gpu))
            .map(|gpu| (node.id, gpu))
    })
}

/// The model of all of a node's GPUs, if it has some and they are alike, and the memory that each has at least.
fn alike(node: &Node) -> Option<(&str, u64)> {
    let gpus = &node.spec.gpus;
    let first = gpus.first()?;
    let alike = gpus.iter().all(|gpu| gpu.model == first.model);
    let mem_bytes = gpus.iter().map(|gpu| gpu.mem_bytes).min()?;
    alike.then_some((&*first.model, mem_bytes))
}

/// A job of one gang of workers with a whole GPU each, on one kind or on none. Who selects nodes is one only while it runs: a
/// count of GPUs does not tell where it can start.
fn managed<'a>(
    job: &'a Arc<Job>,
    view: &'a View,
    kind_of: &BTreeMap<NodeId, usize>,
) -> Option<Managed<'a>> {
    let [group] = job.spec.groups.as_slice() else {
        return None;
    };
    let plain = group.resources.milligpu == MILLI && (group.gang || group.max_workers == 1);
    let fixed = fixed_size(job, view);
    // It will keep the size that it starts with, so the planner gives it the largest that fits.
    let takes_largest = fixed.is_none()
        && group.min_workers < group.max_workers
        && !berth_planner::may_resize(view, job);
    if !plain
        || takes_largest
        || job.fencing.is_some()
        || job.spec.start_now
        || !job.kind().yields_for_speed()
    {
        return None;
    }
    let gpus: Vec<(NodeId, u16)> = places(job, view).collect();
    let held = match gpus.first() {
        None => None,
        Some((node, _)) => {
            let kind = *kind_of.get(node)?;
            let same = gpus
                .iter()
                .all(|(node, _)| kind_of.get(node) == Some(&kind));
            let mut gpus = gpus;
            gpus.sort_unstable();
            // What runs on GPUs of several kinds stays as it is.
            Some(Held {
                kind: same.then_some(kind)?,
                gpus,
            })
        }
    };
    let (mut only_on, mut most) = (None, group.max_workers);
    if group.selects_nodes() {
        // Sizes are chosen for workers that are packed, so one that is spread keeps its own.
        let held = held.as_ref().filter(|_| group.resources.per_node == 0)?;
        let nodes = nodes_for(group, held, view, kind_of);
        most = most.min(nodes.iter().map(|node| node.spec.gpus.len() as u32).sum());
        only_on = Some(nodes.iter().map(|node| node.id).collect());
    }
    let (least, most) = fixed.map_or((group.min_workers.max(1), most), |size| (size, size));
    let stays = must_stay(job, view);
    let insight = view.insights.get(&job.id);
    let pinned = view.state.reservations.contains_key(&job.id)
        || view.state.next_specs.contains_key(&job.id)
        || job.not_before_ms > view.now_ms
        || job.is_asked_to_save()
        || (job.attempt.as_ref())
            .is_some_and(|attempt| !matches!(attempt.phase, AttemptPhase::Running));
    Some(Managed {
        job,
        insight,
        bounds: (least, most.max(least)),
        held,
        pinned: pinned || stays,
        spared: 0,
        is_other: false,
        fits_on: Vec::new(),
        only_on,
        stays: stays && !pinned,
    })
}

/// The only size that the planner gives a job which may not be resized.
fn fixed_size(job: &Job, view: &View) -> Option<u32> {
    match &job.attempt {
        Some(attempt) => (!berth_planner::may_resize(view, job)).then(|| attempt.size() as u32),
        None => berth_planner::kept_size(view, job),
    }
}

/// True if the planner would refuse to stop or move a running job.
fn must_stay(job: &Job, view: &View) -> bool {
    let is_outranked = || {
        view.state
            .pending
            .get_min()
            .is_some_and(|key| key.priority.0 > job.spec.priority)
    };
    job.attempt.is_some()
        && !berth_planner::can_restart(view, job)
        && !job.can_regroup(false)
        && !is_outranked()
}

/// The nodes to which a running group can spread.
fn nodes_for<'a>(
    group: &GroupSpec,
    held: &Held,
    view: &'a View,
    kind_of: &BTreeMap<NodeId, usize>,
) -> Vec<&'a Node> {
    let node = |id: &NodeId| view.state.nodes.get(id).map(|node| &**node);
    let first = held.gpus.first().and_then(|(id, _)| node(id));
    let is_near = |other: &Node| {
        let near = group.within.zip(first);
        near.is_none_or(|(within, first)| within.joins(&first.spec, &other.spec))
    };
    let of_kind = kind_of.iter().filter(|(_, kind)| **kind == held.kind);
    let nodes = of_kind.filter_map(|(id, _)| node(id));
    nodes
        .filter(|node| group.constraints().allow(&*node.spec) && is_near(node))
        .collect()
}

/// GPUs that a job's tasks hold, or that are reserved for it.
fn places<'a>(job: &'a Job, view: &'a View) -> impl Iterator<Item = (NodeId, u16)> + 'a {
    placements(job, view).flat_map(|placement| {
        let gpu = |share: &GpuShare| (placement.node, share.gpu);
        placement.gpus.iter().map(gpu)
    })
}

/// Where a job's tasks are, or are to be.
fn placements<'a>(job: &'a Job, view: &'a View) -> impl Iterator<Item = &'a TaskPlacement> + 'a {
    let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
    let held = tasks.map(|task| &task.placement);
    let reserved = view.state.reservations.get(&job.id);
    // A job that moves to a reserved place holds both until it is gone from the first.
    let reserved = reserved
        .into_iter()
        .flat_map(|reservation| &reservation.placements);
    held.chain(reserved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_spared_gpus_is_whole_without_them() {
        let node = |node, gpus: u16, spared| KindNode {
            node: NodeId(node),
            gpus: (0..gpus).collect(),
            spared,
            host: Host::default(),
        };
        let kind = Kind {
            gpu_model: "a100".into(),
            gpu_mem_bytes: 80 << 30,
            gpus_per_node: 8,
            labels: BTreeMap::new(),
            admission: Admission::default(),
            host_per_gpu: (0.0, 0.0),
            // The last one is partly held by somebody who is not moved.
            nodes: vec![node(1, 7, 1), node(2, 8, 0), node(3, 5, 0)],
        };
        assert_eq!(kind.sizes(), [1, 2, 4, 7, 8, 15]);
        assert_eq!(
            [7, 8, 9, 16, 20].map(|gpus| kind.span(gpus)),
            [1, 1, 2, 3, 3]
        );
    }
}
