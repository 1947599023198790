//! The runs that the figures come from. Both sides meet the same jobs, requests and faults.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use anyhow::ensure;
use berth_types::{GroupSpec, JobSpec, MILLI, Outcome as Ending, Resources, TimeClass};
use berth_world::workload_sim::{
    End, Mechanism, NodeFaults, Outcome, Progress, Rigid, TraceJob, Truth,
};

use super::{GainsOptions, search};
use crate::compare::colocation::{Services, is_replica};
use crate::experiment::lending::LEND;
use crate::experiment::{Workload, measure};
use crate::output::Interrupt;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Nodes of the job that runs alone, and for how many days if nothing goes wrong.
pub(super) const GANGS: [u32; 3] = [1, 4, 8];
pub(super) const GANG_DAYS: u64 = 90;
/// Hyperparameter searches among the other jobs.
pub(super) const SEARCHES: u64 = 5;
const SEARCHER: &str = "berth-search";

/// Who schedules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Plain,
    Berth,
}

/// One run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trial {
    Recorded(Side),
    /// Jobs arrive at so many percent of the recorded rate.
    Load(Side, u32),
    /// The cluster has so many percent of its nodes.
    Nodes(Side, u32),
    /// With searches, which stop poor trials early or do not.
    Search(Side, bool),
    Gang(Side, u32),
}

impl Trial {
    /// Those that depend on no other.
    pub(super) fn first() -> Vec<Self> {
        let mut all = vec![Self::Search(Side::Plain, false)];
        for side in [Side::Berth, Side::Plain] {
            all.extend([Self::Recorded(side), Self::Search(side, true)]);
            all.extend(GANGS.map(|nodes| Self::Gang(side, nodes)));
        }
        all
    }

    fn side(self) -> Side {
        let (Self::Recorded(side)
        | Self::Search(side, _)
        | Self::Gang(side, _)
        | Self::Load(side, _)
        | Self::Nodes(side, _)) = self;
        side
    }
}

/// What came of one. Times are in hours.
#[derive(Clone, Copy, Debug)]
pub(super) struct Found {
    /// From submission to end, over jobs; none unless all have ended.
    pub(super) completion: Option<f64>,
    /// The same for whole searches.
    pub(super) search: Option<f64>,
    /// Share of all GPUs that jobs hold while they arrive.
    pub(super) utilisation: f64,
    pub(super) gpu_hours_of_jobs: f64,
    pub(super) gpu_hours_lost: f64,
    /// GPU-hours of services, and the share of their requests that is missed.
    pub(super) services: Option<(f64, f64)>,
}

/// What all runs have in common.
pub(super) struct Bench<'o> {
    pub(super) options: &'o GainsOptions,
    pub(super) workload: Workload,
    services: Option<Services>,
    /// While jobs arrive.
    pub(super) span_ms: Range<u64>,
    /// The cluster's file has none, so these stand in.
    pub(super) assumed_faults: Option<NodeFaults>,
}

impl<'o> Bench<'o> {
    pub(super) fn open(options: &'o GainsOptions) -> anyhow::Result<Self> {
        let mut workload = Workload::open(&options.workload, "fifo")?;
        workload.policy(&options.policy)?;
        crate::experiment::run::tell(&workload.notes)?;
        let services = Services::open(&options.service, options.service_replicas, &workload)?;
        let jobs = &mut Arc::make_mut(&mut workload.setting.trace).jobs;
        if let Some(services) = &services {
            jobs.retain(|job| job.submit_ms < services.span_ms.end);
        }
        let ends = [jobs.first(), jobs.last()].map(|job| job.map_or(0, |job| job.submit_ms));
        ensure!(
            ends[1] - ends[0] >= HOUR_MS
                && (jobs.iter())
                    .all(|job| run_ms(job).is_some() && job.spec.starts.after.is_empty()),
            "--trace: the jobs must arrive over at least an hour, have recorded durations, and have no dependencies; hint: such as \
             the output of sacct"
        );
        let faults = &mut workload.setting.faults;
        let has_faults = faults.usual.has_any() || faults.by_node.values().any(NodeFaults::has_any);
        let assumed_faults = (!has_faults).then(|| NodeFaults {
            fails_every_ms: 150 * DAY_MS,
            repair_ms: 4 * HOUR_MS,
            degrades_every_ms: 365 * DAY_MS,
            degraded_ms: 6 * HOUR_MS,
            degraded_per_mille: 600,
            ..NodeFaults::default()
        });
        if let Some(assumed) = assumed_faults {
            (faults.usual, faults.by_node) = (assumed, Default::default());
        }
        Ok(Self {
            options,
            workload,
            services,
            span_ms: ends[0]..ends[1],
            assumed_faults,
        })
    }

    /// A run is given up once its jobs have been pending for more than `most` hours each, since overload is slow to simulate.
    pub(super) fn run(
        &self,
        trial: Trial,
        most: f64,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Found> {
        let mut workload = self.workload.clone();
        let setting = &mut workload.setting;
        let mut jobs = self.jobs(trial);
        let longest_ms = jobs.iter().filter_map(run_ms).max().unwrap_or(0);
        // Faults go on for ever, and so would a job that fits nowhere.
        setting.until_ms =
            Some(self.span_ms.end + 10 * (self.span_ms.end - self.span_ms.start + longest_ms));
        if trial.side() == Side::Plain {
            let groups = (jobs.iter_mut()).flat_map(|job| &mut Arc::make_mut(&mut job.spec).groups);
            groups.for_each(|group| group.max_workers = group.min_workers);
        }
        Arc::make_mut(&mut setting.trace).jobs = jobs;
        let policy = match trial.side() {
            Side::Plain => {
                (setting.mechanism, setting.share_gpus) = (Mechanism::Cold, Default::default());
                setting.overheads.usual.eviction_loses = true;
                "fifo"
            }
            Side::Berth => {
                if !matches!(trial, Trial::Gang(..)) {
                    self.options.workload.resizing.apply(setting, LEND);
                }
                &self.options.policy
            }
        };
        if let Trial::Nodes(_, percent) = trial {
            // Evenly, so that each pool keeps its share.
            let mut turns = (0u64..).map(|node| node * u64::from(percent) % 100);
            let nodes = &mut Arc::make_mut(&mut setting.cluster).nodes;
            nodes.retain(|_| turns.next() < Some(percent.into()));
        }
        let services = (self.services.as_ref()).filter(|_| !matches!(trial, Trial::Gang(..)));
        if let Some(services) = services {
            let is_scaled = usize::from(trial.side() == Side::Berth);
            Arc::make_mut(&mut setting.trace).jobs =
                services.with_replicas(&setting.trace.jobs, is_scaled);
        }
        setting.timeline = matches!(trial, Trial::Recorded(_));
        let mut policy = workload.policy(policy)?;
        let (mut left_ms, mut last_ms) = (
            most * (self.workload.setting.trace.jobs.len() as u64 * HOUR_MS) as f64,
            0,
        );
        let mut before = 0;
        let watch = &mut |progress: Progress| {
            let pending = std::mem::replace(&mut before, progress.waiting).min(progress.waiting);
            left_ms -= pending as f64
                * (progress.now_ms - std::mem::replace(&mut last_ms, progress.now_ms)) as f64;
            if left_ms < 0.0 {
                ControlFlow::Break(())
            } else {
                interrupt.control()
            }
        };
        let outcome = measure(&workload, policy.as_mut(), self.options.seed, watch)?.outcome;
        Ok(self.found(&workload, &outcome))
    }

    fn jobs(&self, trial: Trial) -> Vec<TraceJob> {
        let mut jobs = self.workload.setting.trace.jobs.clone();
        let Range { start, end } = self.span_ms;
        let made = |key: u64, submit_ms: u64, (workers, gpus): (u32, u32), run_ms: u64| TraceJob {
            key: key.to_string(),
            submit_ms,
            spec: Arc::new(JobSpec {
                name: "search".into(),
                user: SEARCHER.into(),
                queue: self.workload.setting.trace.jobs[0].spec.queue.clone(),
                groups: vec![GroupSpec {
                    command: vec!["replayed".into()],
                    min_workers: workers,
                    max_workers: workers,
                    resources: Resources {
                        milligpu: gpus * MILLI,
                        ..Resources::default()
                    },
                    ..GroupSpec::default()
                }],
                ..JobSpec::default()
            }),
            truth: Truth::Rigid(Rigid {
                run_ms,
                end: End::Completed,
            }),
        };
        match trial {
            Trial::Recorded(_) | Trial::Nodes(..) => {}
            Trial::Load(_, percent) => {
                for job in &mut jobs {
                    job.submit_ms = start + (job.submit_ms - start) * 100 / u64::from(percent);
                }
            }
            Trial::Search(_, stops_early) => {
                for search in 1..=SEARCHES {
                    let at_ms = start + (end - start) * search / (SEARCHES + 1);
                    let workers = search::workers_ms(stops_early, self.options.seed ^ search << 32);
                    jobs.extend(workers.map(|run_ms| made(search, at_ms, (1, 1), run_ms)));
                }
                jobs.sort_by_key(|job| job.submit_ms);
            }
            Trial::Gang(_, nodes) => {
                let gpus = self
                    .workload
                    .setting
                    .cluster
                    .nodes
                    .iter()
                    .map(|node| node.gpus.len());
                let gpus = u32::try_from(gpus.max().unwrap_or(1)).unwrap_or(1);
                jobs = vec![made(0, start, (nodes, gpus), GANG_DAYS * DAY_MS)];
            }
        }
        jobs
    }

    fn found(&self, workload: &Workload, outcome: &Outcome) -> Found {
        let jobs = &workload.setting.trace.jobs;
        let hours = |ms: u64| ms as f64 / HOUR_MS as f64;
        let own = || (outcome.jobs.iter().zip(jobs)).filter(|(_, job)| !is_replica(job));
        let took = |job: &berth_world::workload_sim::JobOutcome| {
            let end_ms = job
                .end_ms
                .filter(|_| job.outcome != Some(Ending::Rejected))?;
            Some(hours(end_ms - job.submit_ms))
        };
        let all: Option<f64> = own().map(|(job, _)| took(job)).sum();
        let search = |number: u64| {
            let key = number.to_string();
            let mut runs = own().filter(|(_, job)| job.spec.user == SEARCHER && job.key == key);
            runs.try_fold(0.0, |longest: f64, (job, _)| Some(longest.max(took(job)?)))
        };
        let searches: Option<f64> = (1..=SEARCHES).map(search).sum();
        let Range { start, end } = self.span_ms;
        let spans = outcome
            .timeline
            .iter()
            .filter(|span| !is_replica(&jobs[span.job]));
        let held = spans.map(|span| {
            hours(span.end_ms.min(end).saturating_sub(span.start_ms)) * f64::from(span.milligpu)
        });
        let gpu_hours = |class: fn(TimeClass) -> bool| {
            let classes = || TimeClass::ALL.into_iter().filter(|own| class(*own));
            let all = own().flat_map(|(job, _)| classes().map(|class| hours(job.ledger[class])));
            all.sum::<f64>() / f64::from(MILLI)
        };
        Found {
            completion: all.map(|all| all / own().count() as f64),
            search: searches.map(|all| all / SEARCHES as f64),
            utilisation: held.sum::<f64>()
                / hours(end - start)
                / workload.setting.cluster.milligpu() as f64,
            gpu_hours_of_jobs: gpu_hours(|_| true),
            gpu_hours_lost: gpu_hours(|class| class != TimeClass::Productive),
            services: (self.services.as_ref())
                .map(|services| services.outcome(jobs, &outcome.timeline)),
        }
    }
}

/// Its recorded duration, if it has one.
fn run_ms(job: &TraceJob) -> Option<u64> {
    match job.truth {
        Truth::Rigid(Rigid { run_ms, .. }) if run_ms < u64::MAX => Some(run_ms),
        _ => None,
    }
}
