//! Jobs beside services: what they gain if services give back the GPUs that their load does not need.
//!
//! The scaler says how many replicas are wanted. The cluster's twin places them, as jobs above all others in the commonest queue. Requests
//! are then served by the replicas that have got a place and had their time to start, so a GPU that comes back late costs misses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{anyhow, ensure};
use berth_scaling::fluid_model::baselines::Fixed;
use berth_scaling::fluid_model::load::{Load, spread};
use berth_scaling::fluid_model::{Control, Learned, Queue, run};
use berth_scaling::network::Network;
use berth_scaling::scaler::{Scaler, Situation};
use berth_scaling::{MINUTE, TICK_S};
use berth_types::{GroupSpec, JobSpec, MILLI, Resources, TimeClass};
use berth_world::workload_sim::{Service, ServiceModel, Span, TraceJob, Truth};

use crate::experiment::{Workload, measure};
use crate::load::requests;
use crate::output::{Bar, Interrupt};
use crate::parallel::in_parallel;

const TICK_MS: u64 = TICK_S * 1_000;
const START_MS: u64 = 120_000;
const BUDGET: f64 = 0.01;
const HOUR_MS: f64 = 3_600_000.0;
/// Who the replicas are submitted by.
const USER: &str = "berth-service";

/// A service's requests, and the ticks of them that fall beside the jobs.
struct Demand {
    load: Load,
    ticks: Range<usize>,
    /// From when until when each replica is wanted, in ticks from the first job on: under a fixed split, and scaled.
    lives: [Vec<Range<usize>>; 2],
}

/// Notes how many replicas another control wants.
struct Noted<C>(C, Vec<u32>);

impl<C: Control> Control for Noted<C> {
    fn replicas(&mut self, load: &Load, tick: usize, now: &Situation) -> u32 {
        self.1.push(now.wanted);
        self.0.replicas(load, tick, now)
    }
}

/// The newest replica is the first to go.
fn lives(wanted: &[u32]) -> Vec<Range<usize>> {
    let (mut all, mut begun) = (Vec::new(), Vec::new());
    for (tick, count) in wanted.iter().chain(&[0]).enumerate() {
        let count = *count as usize;
        all.extend(begun.drain(count.min(begun.len())..).map(|from| from..tick));
        begun.resize(count, tick);
    }
    all
}

impl Demand {
    /// The first half is the service's past.
    fn new(load: Load, most_ticks: usize) -> Self {
        let [_, later] = load.halves();
        let ticks = later.start..later.end.min(later.start + most_ticks);
        let forecast = Network::zeros();
        let mut scaler = Noted(Learned(Some(&forecast), Scaler::default()), Vec::new());
        run(&load, &mut scaler, 0, ticks.clone());
        let misses = |count: &u32| {
            run(&load, &mut Fixed(*count), ticks.start, ticks.clone()).missed > BUDGET
        };
        let enough = Vec::from_iter(1..load.terms.most).partition_point(misses) + 1;
        let lives = [
            vec![0..ticks.len(); enough],
            lives(&scaler.1[ticks.start..]),
        ];
        Self { load, ticks, lives }
    }

    /// Requests, and those that miss at replicas that held a GPU in these spans.
    fn served<'s>(&self, zero_ms: u64, spans: impl Iterator<Item = &'s Span>) -> (f64, f64) {
        let mut changes = vec![0.0; self.ticks.len() + 1];
        let tick =
            |ms: u64| (ms.saturating_sub(zero_ms).div_ceil(TICK_MS) as usize).min(self.ticks.len());
        for span in spans {
            // Those of the first moment have been there before.
            let ready_ms = span.start_ms
                + if span.start_ms < zero_ms + TICK_MS {
                    0
                } else {
                    START_MS
                };
            changes[tick(ready_ms.min(span.end_ms))] += 1.0;
            changes[tick(span.end_ms)] -= 1.0;
        }
        let (mut queue, mut ready, mut sums) = (Queue::default(), 0.0, (0.0, 0.0));
        for (requests, change) in self.load.requests[self.ticks.clone()].iter().zip(changes) {
            ready += change;
            sums.0 += f64::from(*requests);
            sums.1 += queue
                .tick(
                    f64::from(*requests),
                    ready * self.load.terms.each / MINUTE as f64,
                )
                .1;
        }
        sums
    }
}

pub(crate) fn is_replica(job: &TraceJob) -> bool {
    job.spec.user == USER
}

/// What came of one run.
struct Figures {
    service_hours: f64,
    missed: f64,
    job_hours: f64,
}

/// Those of `--service`.
pub(crate) struct Services {
    all: Vec<Demand>,
    /// The time that all of them and the jobs have in common.
    pub(crate) span_ms: Range<u64>,
}

impl Services {
    /// `None` if there are none.
    pub(crate) fn open(
        files: &[PathBuf],
        replicas: u32,
        workload: &Workload,
    ) -> anyhow::Result<Option<Self>> {
        let mut loads = Vec::new();
        for file in files {
            let series = requests::load(file, None, 60.0)?;
            crate::experiment::run::tell(&series.notes)?;
            let ticks = spread(&series.counts, series.step_s, 0);
            loads.push(Load::for_replicas(
                ticks,
                replicas.into(),
                START_MS as f64 / 1e3,
                BUDGET,
            ));
        }
        let jobs = &workload.setting.trace.jobs;
        let Some(ticks) = loads.iter().map(|load| load.halves()[1].len()).min() else {
            return Ok(None);
        };
        let [first_ms, last_ms] =
            [jobs.first(), jobs.last()].map(|job| job.map_or(0, |job| job.submit_ms));
        ensure!(
            (last_ms - first_ms) as f64 >= HOUR_MS
                && !workload.packing
                && jobs.iter().all(|job| job.spec.starts.after.is_empty()),
            "--service: the jobs must arrive over at least an hour, finish, and have no dependencies; hint: use another --trace"
        );
        let ticks = ticks.min(((last_ms - first_ms) / TICK_MS) as usize);
        Ok(Some(Self {
            all: loads
                .into_iter()
                .map(|load| Demand::new(load, ticks))
                .collect(),
            span_ms: first_ms..first_ms + ticks as u64 * TICK_MS,
        }))
    }

    /// Replicas first, so that those of the first moment have their place.
    pub(crate) fn with_replicas(&self, jobs: &[TraceJob], split: usize) -> Vec<TraceJob> {
        let mut queues = BTreeMap::<&str, usize>::new();
        jobs.iter()
            .for_each(|job| *queues.entry(&job.spec.queue).or_default() += 1);
        let spec = Arc::new(JobSpec {
            name: "replica".into(),
            user: USER.into(),
            queue: queues
                .into_iter()
                .max_by_key(|(_, count)| *count)
                .map(|(queue, _)| queue.to_owned())
                .unwrap_or_default(),
            priority: jobs
                .iter()
                .map(|job| job.spec.priority)
                .max()
                .unwrap_or(0)
                .saturating_add(1),
            groups: vec![GroupSpec {
                command: vec!["replayed".into()],
                resources: Resources {
                    milligpu: MILLI,
                    ..Resources::default()
                },
                ..GroupSpec::default()
            }],
            ..JobSpec::default()
        });
        let mut all = Vec::new();
        for (number, demand) in self.all.iter().enumerate() {
            all.extend(demand.lives[split].iter().map(|life| {
                let model = Service {
                    life_ms: life.len() as u64 * TICK_MS,
                    load: Vec::new(),
                    each: 1.0,
                    warm_up_ms: START_MS,
                };
                TraceJob {
                    key: number.to_string(),
                    submit_ms: self.span_ms.start + life.start as u64 * TICK_MS,
                    spec: Arc::clone(&spec),
                    truth: Truth::Model(Arc::new(ServiceModel(Arc::new(model)))),
                }
            }));
        }
        all.extend(
            jobs.iter()
                .filter(|job| job.submit_ms < self.span_ms.end)
                .cloned(),
        );
        all.sort_by_key(|job| job.submit_ms);
        all
    }

    /// The GPU-hours that replicas have held, and the share of requests that they have missed.
    pub(crate) fn outcome(&self, jobs: &[TraceJob], timeline: &[Span]) -> (f64, f64) {
        let (mut requests, mut missed, mut held_ms) = (0.0, 0.0, 0);
        for (number, demand) in self.all.iter().enumerate() {
            let key = number.to_string();
            let spans = timeline
                .iter()
                .filter(|span| is_replica(&jobs[span.job]) && jobs[span.job].key == key);
            held_ms += spans
                .clone()
                .map(|span| span.end_ms - span.start_ms)
                .sum::<u64>();
            let served = demand.served(self.span_ms.start, spans);
            (requests, missed) = (requests + served.0, missed + served.1);
        }
        (
            held_ms as f64 / HOUR_MS,
            missed / f64::max(requests, f64::MIN_POSITIVE),
        )
    }

    fn one(
        &self,
        workload: &Workload,
        policy: &str,
        split: usize,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Figures> {
        let mut workload = workload.clone();
        let jobs = self.with_replicas(&workload.setting.trace.jobs, split);
        Arc::make_mut(&mut workload.setting.trace).jobs = jobs;
        (workload.setting.timeline, workload.setting.until_ms) = (true, Some(self.span_ms.end));
        let outcome = measure(&workload, workload.policy(policy)?.as_mut(), 0, &mut |_| {
            interrupt.control()
        })?
        .outcome;
        let jobs = &workload.setting.trace.jobs;
        let (service_hours, missed) = self.outcome(jobs, &outcome.timeline);
        let of_jobs = outcome
            .jobs
            .iter()
            .zip(jobs)
            .filter(|(_, job)| !is_replica(job));
        let worked: f64 = of_jobs
            .map(|(job, _)| job.ledger[TimeClass::Productive] as f64)
            .sum();
        Ok(Figures {
            service_hours,
            missed,
            job_hours: worked / f64::from(MILLI) / HOUR_MS,
        })
    }

    /// In Markdown; empty after Ctrl-C.
    pub(super) fn table(
        &self,
        workloads: &[Workload],
        policies: &[String],
        threads: usize,
        interrupt: &Interrupt,
    ) -> anyhow::Result<String> {
        let turns = 2 * policies.len();
        let work = |turn: usize, _: &_| {
            self.one(
                &workloads[turn / 2],
                &policies[turn / 2],
                turn % 2,
                interrupt,
            )
        };
        let found = in_parallel(
            threads,
            turns,
            interrupt,
            &mut Bar::new(turns as u64, "runs"),
            work,
        );
        if interrupt.pressed() {
            return Ok(String::new());
        }
        let found = found
            .into_values()
            .map(|one| one.map_err(|why| anyhow!(why))?);
        let found: Vec<Figures> = found.collect::<anyhow::Result<_>>()?;
        let days = (self.span_ms.end - self.span_ms.start) as f64 / HOUR_MS / 24.0;
        let mut text = format!(
            "\n## Sharing with services\n\nGPU-hours in the first {days:.1} days: with a static partition, sized in hindsight to \
             miss 1 % of requests → with Berth's autoscaler.\n\n| policy | held by services | requests missed | work of jobs | \
             gain for jobs |\n| --- | --- | --- | --- | --- |\n"
        );
        for (policy, [fixed, scaled]) in policies.iter().zip(found.as_chunks().0) {
            text += &format!(
                "| `{policy}` | {:.0} → {:.0} | {:.2} % → {:.2} % | {:.0} → {:.0} | {:.0} |\n",
                fixed.service_hours,
                scaled.service_hours,
                100.0 * fixed.missed,
                100.0 * scaled.missed,
                fixed.job_hours,
                scaled.job_hours,
                (scaled.job_hours - fixed.job_hours).round() + 0.0
            );
        }
        Ok(text + "\n")
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_newest_replica_goes_first() {
        assert_eq!(super::lives(&[1, 3, 2, 0, 1]), [1..2, 0..3, 1..3, 4..5]);
    }
}
