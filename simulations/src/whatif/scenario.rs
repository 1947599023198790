//! A snapshot and a change, as a run of the twin.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use berth_policy::duration::said_ms;
use berth_state::element_spec;
use berth_state::{Job, State};
use berth_types::{
    AttemptPhase, Dependency, Element, JobId, JobSpec, NodeId, NodeSpec, NodeState, ServiceName,
    StartRules, TaskPlacement, When,
};
use berth_world::workload_sim::{
    Cluster, End, Outset, Rigid, Scaling, Setting, Trace, TraceJob, Truth,
};

use super::change::Change;
use super::services::{self, Wanted};
use super::snapshot::{Snapshot, done_ms};
use crate::experiment::StopCosts;

/// What a job is taken to run for if nothing at all is known.
const UNKNOWN_MS: u64 = 3_600_000;
/// A job that has outlived its prediction is taken to need this share of what it did once more, in percent.
const OUTLIVED_PERCENT: u64 = 10;
/// Nothing is closer to its end than this.
const LEAST_MS: u64 = 1_000;

/// Where a job's duration comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Basis {
    /// Jobs of the same user and like names that completed.
    History,
    /// What its submitter said: the expected duration, else the time limit.
    Said,
    /// Jobs that completed, whosever.
    Others,
    /// Nothing is known: an hour.
    Nothing,
}

impl Basis {
    /// For people and scripts.
    pub fn as_str(self) -> &'static str {
        match self {
            Basis::History => "history",
            Basis::Said => "submitter",
            Basis::Others => "others",
            Basis::Nothing => "nothing",
        }
    }
}

/// A job of the run.
#[derive(Clone, Debug)]
pub struct Asked {
    /// Its id; `None` for one that is only asked about.
    pub id: Option<JobId>,
    /// Which element of which array it is.
    pub element: Option<Element>,
    /// What was submitted.
    pub spec: Arc<JobSpec>,
    /// True if it runs already.
    pub running: bool,
    /// Where its duration comes from.
    pub basis: Basis,
}

/// A run of the twin that begins where the cluster is.
#[derive(Debug)]
pub struct Situation {
    /// The run.
    pub setting: Setting,
    /// Its jobs, by index in the trace.
    pub jobs: Vec<Asked>,
    /// Where in the trace the replicas of each service stand, behind all jobs.
    pub replicas: BTreeMap<ServiceName, Range<usize>>,
    /// The present, in the run's time.
    pub now_ms: u64,
    /// GPUs of the nodes in service, in thousandths.
    pub milligpu: u64,
}

impl Situation {
    /// The cluster as it is, with a change.
    pub fn of(snapshot: &Snapshot, change: &Change, costs: &StopCosts) -> Self {
        let state = &snapshot.state;
        let mut cluster = Cluster {
            name: format!("cluster {:016x}", state.cluster_id),
            queues: (state.queues.iter())
                .map(|(name, queue)| (name.to_string(), queue.rules))
                .collect(),
            site: site(snapshot),
            gpu_models: snapshot.speeds.models().clone(),
            ..Cluster::default()
        };
        let (mut drained, mut ids, mut milligpu) = (Vec::new(), BTreeMap::new(), 0);
        let mut add = |spec: &NodeSpec, in_service: bool| {
            if in_service {
                milligpu += spec.gpus.len() as u64 * u64::from(berth_types::MILLI);
            } else {
                drained.push(spec.name.clone());
            }
            cluster.nodes.push(spec.clone());
            NodeId(u32::try_from(cluster.nodes.len()).unwrap_or(u32::MAX))
        };
        for node in state.nodes.values().filter(|node| !node.lost) {
            let in_service =
                node.state() == NodeState::Ready && !change.drained.contains(&node.spec.name);
            ids.insert(node.id, add(&node.spec, in_service));
        }
        for spec in &change.added {
            add(spec, true);
        }
        let mut jobs = Jobs::new(snapshot);
        for job in &unfolded(state) {
            jobs.add_known(job, &ids);
        }
        for spec in change
            .submitted
            .iter()
            .filter(|spec| spec.service.is_none())
        {
            jobs.add_new(spec);
        }
        let (now_ms, until_ms) = (jobs.now_ms(), jobs.surely_over_ms());
        let wanted = services::wanted(state, change).into_iter();
        let replicas =
            BTreeMap::from_iter(wanted.map(|(name, one)| (name, jobs.add_replicas(&one, &ids))));
        let trace = Trace {
            name: "what is there".to_owned(),
            jobs: jobs.trace,
        };
        let mut setting = Setting::new(Arc::new(cluster), Arc::new(trace));
        setting.overheads = costs.overheads();
        setting.scaling = Scaling::Usual;
        setting.initial_version = state.initial_version;
        setting.until_ms = (!replicas.is_empty()).then_some(until_ms);
        setting.outset = Some(Outset {
            at_ms: now_ms,
            placed: jobs.placed,
            drained,
        });
        Self {
            setting,
            jobs: jobs.asked,
            replicas,
            now_ms,
            milligpu,
        }
    }
}

/// The teams and QOS, with what is left of each budget. The run knows no dates, so no budget is renewed in it.
fn site(Snapshot { state, now_ms, .. }: &Snapshot) -> Option<berth_types::SiteConfig> {
    let mut site = state
        .teams
        .is_active()
        .then(|| berth_state::query::config(state))?;
    for (team, view) in site
        .teams
        .values_mut()
        .zip(berth_state::query::team_views(state, *now_ms))
    {
        if let Some(budget) = &mut team.budget {
            budget.gpu_ms = budget.gpu_ms.saturating_sub(view.spent_gpu_ms);
            budget.period = berth_types::Period::Total;
        }
    }
    Some(site)
}

/// Every job that may run, in the order of ids: of arrays all elements, also those that have yet to become jobs.
fn unfolded(state: &State) -> Vec<Arc<Job>> {
    let mut all = Vec::with_capacity(state.jobs.len());
    for job in state.jobs.values().filter(|job| job.spec.service.is_none()) {
        let (Some(progress), Some(array)) = (&job.array, &job.spec.array) else {
            all.push(Arc::clone(job));
            continue;
        };
        let spec = element_spec(&job.spec);
        let to_come =
            (progress.next..array.len()).filter(|at| progress.skipped.position(*at).is_none());
        all.extend(to_come.filter_map(|position| {
            let index = array.indices.at(position)?;
            let id = job.element_at(position);
            let mut element = Job::new(id, Arc::clone(&spec), job.submitted_ms);
            element.element = Some(Element {
                array: job.id,
                index,
            });
            Some(Arc::new(element))
        }));
    }
    all.sort_by_key(|job| job.id);
    all
}

/// Most jobs that one job of the run waits for.
const MOST_BEFORE: usize = berth_types::job_rules::MAX_DEPENDENCIES;

struct Jobs<'s> {
    snapshot: &'s Snapshot,
    /// Where jobs stand in the run, and the elements of arrays.
    places: BTreeMap<JobId, usize>,
    elements: BTreeMap<JobId, Vec<usize>>,
    /// Where the run's time begins.
    zero_ms: u64,
    trace: Vec<TraceJob>,
    placed: Vec<(usize, Vec<TaskPlacement>)>,
    asked: Vec<Asked>,
}

impl<'s> Jobs<'s> {
    fn new(snapshot: &'s Snapshot) -> Self {
        let submitted = snapshot.state.jobs.values().map(|job| job.submitted_ms);
        Self {
            zero_ms: submitted.min().unwrap_or(snapshot.now_ms),
            snapshot,
            places: BTreeMap::new(),
            elements: BTreeMap::new(),
            trace: Vec::new(),
            placed: Vec::new(),
            asked: Vec::new(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.snapshot.now_ms.saturating_sub(self.zero_ms)
    }

    /// What a job waits for, in the run: other jobs, a moment, somebody, or a place among the elements of its array.
    fn starts(&self, job: &Job) -> StartRules {
        let state = &self.snapshot.state;
        let array = job
            .element
            .and_then(|element| state.jobs.get(&element.array));
        let is_new = !state.jobs.contains_key(&job.id);
        let waits_for = array
            .filter(|_| is_new)
            .map_or(&job.waits_for, |array| &array.waits_for);
        let mut after: Vec<Dependency> = Vec::new();
        for dependency in waits_for {
            let one = self.places.get(&dependency.job).copied();
            let all = self
                .elements
                .get(&dependency.job)
                .map_or(&[][..], Vec::as_slice);
            let when = match dependency.when {
                When::Each => When::Ok,
                when => when,
            };
            let places = one
                .into_iter()
                .chain(all.iter().rev().take(MOST_BEFORE).copied());
            after.extend(places.map(|place| Dependency {
                job: id_of(place),
                when,
            }));
        }
        let limit = array
            .and_then(|array| array.array.as_ref())
            .map_or(0, |progress| progress.limit);
        let before = job
            .element
            .and_then(|element| self.elements.get(&element.array));
        // With two at a time, the third comes after the first.
        let earlier = before.and_then(|all| {
            all.len()
                .checked_sub(limit as usize)
                .and_then(|at| all.get(at))
        });
        if let (true, Some(place)) = (limit > 0 && job.attempt.is_none(), earlier) {
            let when = When::Any;
            after.push(Dependency {
                job: id_of(*place),
                when,
            });
        }
        after.truncate(MOST_BEFORE);
        let held = job.hold.is_some()
            || state.suspension(&job.spec).is_some()
            || array.is_some_and(|array| array.hold.is_some());
        StartRules {
            after,
            held,
            one_of: limit == 0
                && array
                    .filter(|_| is_new)
                    .map_or(job, |own| own)
                    .spec
                    .starts
                    .one_of,
            begin_ms: job.not_before_ms.saturating_sub(self.zero_ms),
            ..StartRules::default()
        }
    }

    /// A job of the cluster; ids say in which order they came, also where clocks did not.
    fn add_known(&mut self, job: &Job, ids: &BTreeMap<NodeId, NodeId>) {
        let latest = self.trace.last().map_or(0, |before| before.submit_ms);
        let submit_ms = (job.submitted_ms.saturating_sub(self.zero_ms))
            .clamp(latest, self.now_ms().max(latest));
        let (total_ms, basis) = total_ms(self.snapshot, job);
        let here = placement(job, ids);
        let mut spec = Arc::clone(&job.spec);
        // Simulated jobs train the same at every size, which is not known of this one.
        if job.may_borrow() && spec.borrow.is_none() && job.generation().is_none() {
            Arc::make_mut(&mut spec).borrow = Some(false);
        }
        let Snapshot { state, speeds, .. } = self.snapshot;
        let resumes = match &job.attempt {
            Some(attempt) => attempt.resumed_step.is_some(),
            None => !job.checkpoints.is_empty(),
        };
        let before_ms = match resumes {
            true => done_ms(speeds, state, job),
            false => 0.0,
        };
        let mut run_ms = left_ms(total_ms, before_ms as u64);
        if let (Some((started_ms, _)), Some(attempt)) = (&here, &job.attempt) {
            let age_ms = self.snapshot.now_ms.saturating_sub(*started_ms);
            let nodes = attempt.tasks.iter().map(|task| task.placement.node);
            let nodes: Vec<NodeId> = nodes.collect();
            let done_ms = before_ms + age_ms as f64 * speeds.pace(state, &job.spec, &nodes);
            run_ms = left_ms(total_ms, done_ms as u64);
            if spec.time_limit_ms > 0 {
                // The clock of the limit runs already.
                let limit_ms = spec.time_limit_ms.saturating_sub(age_ms).max(LEAST_MS);
                Arc::make_mut(&mut spec).time_limit_ms = limit_ms;
            }
        }
        let running = here.is_some();
        let starts = match running {
            true => StartRules::default(),
            false => self.starts(job),
        };
        if spec.starts != starts {
            Arc::make_mut(&mut spec).starts = starts;
        }
        let place = self.trace.len();
        self.places.insert(job.id, place);
        if let Some(element) = job.element {
            self.elements.entry(element.array).or_default().push(place);
        }
        if let Some((_, slots)) = here {
            self.placed.push((self.trace.len(), slots));
        }
        self.push(submit_ms, spec, run_ms);
        self.asked.push(Asked {
            id: Some(job.id),
            element: job.element,
            spec: Arc::clone(&job.spec),
            running,
            basis,
        });
    }

    fn add_new(&mut self, spec: &JobSpec) {
        let count = spec.array.as_ref().map_or(1, |array| array.len());
        let mut spec = match spec.array {
            Some(_) => element_spec(spec),
            None => Arc::new(spec.clone()),
        };
        // What it comes after may be long over.
        Arc::make_mut(&mut spec).starts = StartRules::default();
        for _ in 0..count {
            self.add_one(&spec);
        }
    }

    fn add_one(&mut self, spec: &Arc<JobSpec>) {
        let spec = Arc::clone(spec);
        let job = Job::new(JobId(0), Arc::clone(&spec), self.snapshot.now_ms);
        let (total_ms, basis) = total_ms(self.snapshot, &job);
        self.push(self.now_ms(), Arc::clone(&spec), total_ms);
        self.asked.push(Asked {
            id: None,
            element: None,
            spec,
            running: false,
            basis,
        });
    }

    /// By then jobs are over even if they run one after the other on slow GPUs. Replicas would never end a run.
    fn surely_over_ms(&self) -> u64 {
        let times = self.trace.iter().map(|job| match job.truth {
            Truth::Rigid(rigid) => rigid.run_ms.saturating_add(UNKNOWN_MS).saturating_mul(10),
            Truth::Model(_) => 0,
        });
        let begins = self.trace.iter().map(|job| job.spec.starts.begin_ms);
        times.fold(
            begins.fold(self.now_ms() + UNKNOWN_MS, u64::max),
            u64::saturating_add,
        )
    }

    fn add_replicas(
        &mut self,
        service: &Wanted<'_>,
        ids: &BTreeMap<NodeId, NodeId>,
    ) -> Range<usize> {
        let mut there = service.there.iter().filter_map(|job| placement(job, ids));
        let places = self.trace.len()..self.trace.len() + service.count as usize;
        for place in places.clone() {
            self.placed
                .extend(there.next().map(|(_, slots)| (place, slots)));
            self.push(self.now_ms(), Arc::clone(&service.spec), u64::MAX);
        }
        places
    }

    fn push(&mut self, submit_ms: u64, spec: Arc<JobSpec>, run_ms: u64) {
        let truth = Truth::Rigid(Rigid {
            run_ms,
            end: End::Completed,
        });
        self.trace.push(TraceJob {
            key: spec.name.clone(),
            submit_ms,
            spec,
            truth,
        });
    }
}

/// The id that the run gives to the job at this place of its trace.
fn id_of(place: usize) -> JobId {
    JobId(place as u64 + 1)
}

/// What a job has to do in all, in milliseconds of its least size on the commonest GPUs.
fn total_ms(snapshot: &Snapshot, job: &Job) -> (u64, Basis) {
    let history = &snapshot.history;
    // Whoever submits it thinks of the GPUs that it will get.
    let speed = snapshot.speeds.expected(&job.spec);
    let said_ms = said_ms(job).map(|ms| (ms as f64 * speed) as u64);
    let known = history
        .predict_alike_ms(job)
        .map(|ms| (ms, Basis::History))
        .or_else(|| said_ms.map(|ms| (ms, Basis::Said)))
        .or_else(|| history.predict_ms(job).map(|ms| (ms, Basis::Others)));
    let (ms, basis) = known.unwrap_or((UNKNOWN_MS, Basis::Nothing));
    (ms.max(LEAST_MS), basis)
}

/// What is left of a job that has done so much.
fn left_ms(total_ms: u64, done_ms: u64) -> u64 {
    let outlived_ms = done_ms / 100 * OUTLIVED_PERCENT;
    total_ms
        .saturating_sub(done_ms)
        .max(outlived_ms)
        .max(LEAST_MS)
}

/// When the job was placed, and where, if it is to stay there: it runs, and none of its nodes is lost.
fn placement(job: &Job, ids: &BTreeMap<NodeId, NodeId>) -> Option<(u64, Vec<TaskPlacement>)> {
    let attempt = job.attempt.as_ref().filter(|attempt| {
        job.fencing.is_none() && !matches!(attempt.phase, AttemptPhase::Stopping(_))
    })?;
    let tasks = attempt.tasks.iter().map(|task| {
        Some(TaskPlacement {
            node: *ids.get(&task.placement.node)?,
            ..task.placement.clone()
        })
    });
    Some((attempt.started_ms, tasks.collect::<Option<Vec<_>>>()?))
}

#[cfg(test)]
mod tests {
    use super::left_ms;

    #[test]
    fn a_job_that_outlived_its_prediction_is_not_over_at_once() {
        assert_eq!(left_ms(100_000, 30_000), 70_000);
        assert_eq!(left_ms(100_000, 99_000), 9_900);
        assert_eq!(left_ms(100_000, 1_000_000), 100_000);
        assert_eq!(left_ms(100, 0), 1_000);
    }
}
