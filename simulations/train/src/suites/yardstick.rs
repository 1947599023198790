//! The workloads of the `shared` and `agent` suites. Each is built only when it is run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use berth_rl::workloads::add_gpu_faults;
use berth_scaling::random::ScalingRng;
use berth_sim::experiment::behaviour::{JobBehaviourMix, TimeLimitMode};
use berth_world::workload_sim::{JobTruth, SimSettings, TraceJob};

use super::weeks::{self, Hardware, WEEKS};
use crate::mixed;
use crate::recorded::{KTH, Origin, PAI, PHILLY, Recorded, VENUS, shaken, thinned};

/// The number of draws of [`Workload::faulty_weeks`].
pub(super) const FAULTY_WEEKS: u64 = 2 * WEEKS;
/// For the traces that have no users.
const USERS: u32 = 60;
/// The busiest month of Venus, and its last eight weeks.
const VENUS_MONTH: Range<u64> = 120..150;
const VENUS_WEEKS: Range<u64> = 112..168;
/// Jobs that are drawn from a trace for a pooled cluster, and the share of its GPU time that they ask for.
const POOLED_JOBS: f64 = 10_000.0;
pub(super) const POOLED_LOAD: f64 = 0.7;
/// KTH's wide jobs span all models and run at the speed of the slowest, so the recorded arrival rate would overload any policy.
const KTH_MIXED_RATE: f64 = 0.6;

/// Assumed, since no trace has them: only a fifth of the jobs checkpoint on request.
fn habits(users: Option<u32>) -> JobBehaviourMix {
    JobBehaviourMix {
        no_checkpoints: 60,
        own_schedule: 20,
        users,
        ..JobBehaviourMix::default()
    }
}

/// Assumed likewise: two jobs in five have a generous time limit, one has a rough estimate, and two state nothing.
fn state_runtimes(jobs: &mut [TraceJob], random: &mut ScalingRng) {
    for job in jobs {
        let JobTruth::Rigid(rigid) = job.truth else {
            continue;
        };
        let spec = Arc::make_mut(&mut job.spec);
        let run_ms = rigid.run_ms as f64;
        match random.index(5) {
            0 | 1 => {
                let hours = (run_ms * random.log_uniform(1.2, 10.0) / 3_600_000.0).ceil() as u64;
                spec.time_limit_ms = hours.next_power_of_two() * 3_600_000;
            }
            2 => spec.expected_ms = (run_ms * random.normal().exp()).max(1_000.0) as u64,
            _ => {}
        }
    }
}

fn with(habits: JobBehaviourMix, mut setting: SimSettings) -> SimSettings {
    habits.apply(&mut setting);
    setting
}

/// Reads each trace once, when it is first needed.
#[derive(Default)]
pub(super) struct TraceCache(Mutex<BTreeMap<&'static str, Arc<Recorded>>>);

impl TraceCache {
    fn read(&self, origin: &Origin) -> anyhow::Result<Arc<Recorded>> {
        let mut traces = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(recorded) = traces.get(origin.name) {
            return Ok(Arc::clone(recorded));
        }
        let recorded = Arc::new(origin.read()?);
        traces.insert(origin.name, Arc::clone(&recorded));
        Ok(recorded)
    }
}

#[derive(Clone)]
enum JobSource {
    Kth(TimeLimitMode),
    KthWithHabits { rate: f64 },
    VenusMonth { users: Option<u32> },
    VenusWeeks { load: f64 },
    Pooled { origin: Origin, load: f64 },
    FaultyWeeks,
}

#[derive(Clone)]
pub(super) struct Workload {
    pub(super) name: String,
    source: JobSource,
    hardware: Hardware,
}

impl Workload {
    fn new(name: String, source: JobSource, hardware: &Hardware) -> Self {
        Self {
            name,
            source,
            hardware: hardware.clone(),
        }
    }

    fn venus_weeks(hardware: &Hardware, load: f64) -> Self {
        let name = format!("eight weeks of Venus, {}", hardware.name);
        Self::new(name, JobSource::VenusWeeks { load }, hardware)
    }

    fn pooled(origin: Origin, hardware: &Hardware, load: f64) -> Self {
        let name = format!("{}, mixed habits, {}", origin.name, hardware.name);
        Self::new(name, JobSource::Pooled { origin, load }, hardware)
    }

    /// Each draw is one of the unseen weeks, with GPUs that throttle and fail.
    pub(super) fn faulty_weeks(hardware: &Hardware) -> Self {
        let name = format!("weeks with GPU faults, {}", hardware.name);
        Self::new(name, JobSource::FaultyWeeks, hardware)
    }

    /// True for those of [`on_mixed_models`].
    pub(super) fn is_mixed_sample(&self) -> bool {
        let is_sample = matches!(
            self.source,
            JobSource::VenusWeeks { .. } | JobSource::Pooled { .. }
        );
        is_sample && self.hardware.has_mixed_models()
    }

    /// Draw 0 is the `shared` suite's. Further draws of a mixed sample have other jobs, families and speeds; those of
    /// the other workloads have shaken arrivals.
    pub(super) fn build(&self, traces: &TraceCache, draw: u64) -> anyhow::Result<SimSettings> {
        let seed = if self.is_mixed_sample() { draw } else { 0 };
        let usual = JobBehaviourMix::default();
        let mut setting = match self.source {
            JobSource::Kth(time_limits) => {
                let kth = traces.read(&KTH)?;
                let behaviour = JobBehaviourMix {
                    time_limits,
                    ..usual
                };
                with(behaviour, kth.setting(kth.days(&KTH.unseen), 1.0, false))
            }
            JobSource::KthWithHabits { rate } => {
                let kth = traces.read(&KTH)?;
                with(habits(None), kth.setting(kth.days(&KTH.unseen), rate, true))
            }
            JobSource::VenusMonth { users } => {
                let venus = traces.read(&VENUS)?;
                let setting = venus.setting(venus.days(&VENUS_MONTH), 1.6, false);
                with(JobBehaviourMix { users, ..usual }, setting)
            }
            JobSource::VenusWeeks { load } => {
                let arrivals = mixed::arrivals(&traces.read(&VENUS)?.days(&VENUS_WEEKS));
                let cluster = mixed::cluster(&[""; 3]);
                let setting = mixed::setting(cluster, arrivals, 8 * weeks::JOBS, load, seed);
                let behaviour = JobBehaviourMix {
                    no_checkpoints: 100,
                    ..usual
                };
                with(behaviour, setting)
            }
            JobSource::Pooled { ref origin, load } => {
                let recorded = traces.read(origin)?;
                let mut random = ScalingRng::new(seed, 16);
                let jobs = recorded.days(&(origin.trained.end..origin.trained.end + 42));
                let share = POOLED_JOBS / jobs.len() as f64;
                let mut jobs = thinned(jobs, share, &mut random);
                state_runtimes(&mut jobs, &mut random);
                with(habits(Some(USERS)), recorded.pooled(jobs, load, true))
            }
            JobSource::FaultyWeeks => return self.faulty_week(traces, draw),
        };
        setting.seed = seed;
        self.hardware.install(&mut setting)?;
        if draw > 0 && !self.is_mixed_sample() {
            setting = shaken(&setting, draw);
        }
        Ok(setting)
    }

    fn faulty_week(&self, traces: &TraceCache, number: u64) -> anyhow::Result<SimSettings> {
        let origin = if number < WEEKS { VENUS } else { PHILLY };
        let first_day = origin.trained.end + 7 * (number % WEEKS);
        let arrivals = mixed::arrivals(&traces.read(&origin)?.days(&(first_day..first_day + 7)));
        let mut setting = self.hardware.week(number as usize, arrivals, POOLED_LOAD)?;
        add_gpu_faults(&mut setting, mixed::SUSPECT_PERCENT);
        Ok(with(habits(Some(USERS)), setting))
    }
}

/// The rows of the `shared` suite: first those in which no job can be preempted, then each trace with mixed habits on
/// one GPU model and on three.
pub(super) fn workloads() -> anyhow::Result<Vec<Workload>> {
    let uniform = Hardware::uniform();
    let gavel = Hardware::gavel()?;
    let mut workloads = Vec::new();
    for (stated, time_limits) in [
        ("time limits", TimeLimitMode::Enforced),
        ("only `expected`", TimeLimitMode::Expected),
        ("nothing stated", TimeLimitMode::None),
    ] {
        let name = format!("KTH, {stated}");
        workloads.push(Workload::new(name, JobSource::Kth(time_limits), &uniform));
    }
    for (name, users) in [("one user", None), ("60 users", Some(USERS))] {
        let name = format!("a month of Venus, {name}");
        workloads.push(Workload::new(
            name,
            JobSource::VenusMonth { users },
            &uniform,
        ));
    }
    workloads.push(Workload::venus_weeks(&gavel, POOLED_LOAD));
    for (hardware, rate) in [(&uniform, 1.0), (&Hardware::zeus()?, KTH_MIXED_RATE)] {
        let name = format!("KTH, mixed habits, {}", hardware.name);
        workloads.push(Workload::new(
            name,
            JobSource::KthWithHabits { rate },
            hardware,
        ));
    }
    for origin in [VENUS, PHILLY, PAI] {
        workloads.push(Workload::pooled(origin.clone(), &uniform, POOLED_LOAD));
        workloads.push(Workload::pooled(origin, &gavel, POOLED_LOAD));
    }
    Ok(workloads)
}

/// Those of the [`workloads`] that have Gavel's speeds, with this hardware and load instead.
pub(super) fn on_mixed_models(hardware: &Hardware, load: f64) -> Vec<Workload> {
    let mut workloads = vec![Workload::venus_weeks(hardware, load)];
    workloads.extend([VENUS, PHILLY, PAI].map(|origin| Workload::pooled(origin, hardware, load)));
    workloads
}
