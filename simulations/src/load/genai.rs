//! Alibaba GenAI (cluster-trace-v2026-GenAI): requests to image-generation services, one per row.
//!
//! All requests to one base model are the load of one service: it lives from its first request to an hour after its
//! last, its load is aggregated in steps of five minutes, and a worker of one GPU serves requests one at a time, each
//! in their mean execution time. A start takes the median of the trace's base-model cold starts, 22.7 s.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec, MILLI};
use berth_world::workload_sim::{JobTruth, ServiceModel, ServiceProfile, TraceJob};

use super::builder::UNIX_CLOCK;
use super::limits::gpu_resources;
use super::philly::parse_date_ms;
use super::{ClusterLimits, LoadedTrace, TimeOrigin, TraceBuilder};
use crate::input::{InputError, InputLocation, InputSource, TableDialect, TableReader};

/// Time resolution of the load.
const STEP_MS: u64 = 300_000;
/// How long a service lives on after its last request.
const LINGER_MS: u64 = 3_600_000;
/// Median cold start of a base model in the trace's `basemodel_update_latency_anon`.
const WARM_UP_MS: u64 = 22_700;
const MAX_WORKERS: f64 = 4_096.0;

/// The requests to one base model.
#[derive(Debug, Default)]
struct ModelRequests {
    /// Request counts by time step.
    steps: BTreeMap<u64, u64>,
    first_ms: u64,
    last_ms: u64,
    /// Number of requests, and their total execution time.
    count: u64,
    executed_ms: u64,
}

/// Loads one service for each base model.
pub fn load(source: InputSource, limits: &ClusterLimits) -> Result<LoadedTrace, InputError> {
    let name = source.title();
    let mut table = TableReader::open(source, TableDialect::CSV)?;
    let created = table.column("gmt_create")?;
    let duration = table.column("exec_time_seconds")?;
    let model_id = table.column("checkpoint_model_version_id")?;

    let mut builder = TraceBuilder::new(limits);
    let mut services: BTreeMap<String, ModelRequests> = BTreeMap::new();
    while let Some(row) = table.next_row()? {
        let at_ms = parse_date_ms(&row, &created)?;
        let Some(run_ms) = row.optional_seconds_as_ms(&duration)? else {
            builder.skip("a request that was never executed");
            continue;
        };
        let model = match row.text(&model_id)? {
            "" => "unknown",
            model => model,
        };
        // Unlike `entry`, this does not allocate a key for every request.
        match services.get_mut(model) {
            Some(requests) => requests.add(at_ms, run_ms),
            None => {
                let mut requests = ModelRequests::default();
                requests.add(at_ms, run_ms);
                services.insert(model.to_owned(), requests);
            }
        }
    }

    let location = InputLocation::file(table.file());
    for (model, requests) in services {
        builder.push(location.clone(), requests.into_job(model))?;
    }
    Ok(builder.finish(&name, TimeOrigin::FirstSubmission, UNIX_CLOCK))
}

impl ModelRequests {
    fn add(&mut self, at_ms: u64, run_ms: u64) {
        *self.steps.entry(at_ms / STEP_MS).or_default() += 1;
        if self.count == 0 || at_ms < self.first_ms {
            self.first_ms = at_ms;
        }
        self.last_ms = self.last_ms.max(at_ms);
        self.count += 1;
        self.executed_ms = self.executed_ms.saturating_add(run_ms);
    }

    /// Each change of the load: the time since the first request, and the new requests per second.
    fn load_curve(&self) -> Vec<(u64, f64)> {
        let mut load: Vec<(u64, f64)> = Vec::new();
        for (step, count) in &self.steps {
            let from_ms = (step * STEP_MS).saturating_sub(self.first_ms);
            let per_s = *count as f64 * 1_000.0 / STEP_MS as f64;
            match load.last_mut() {
                // Overwrite the zero that ended the previous step, unless there was a pause.
                Some((at_ms, rate)) if *at_ms == from_ms => *rate = per_s,
                _ => load.push((from_ms, per_s)),
            }
            load.push(((step + 1) * STEP_MS - self.first_ms, 0.0));
        }
        load
    }

    fn into_job(self, model: String) -> TraceJob {
        let worker_rps = self.count as f64 * 1_000.0 / self.executed_ms.max(1) as f64;
        let load = self.load_curve();
        let peak = load.iter().map(|(_, per_s)| *per_s).fold(0.0, f64::max);
        let max_workers = (peak / worker_rps).ceil().clamp(1.0, MAX_WORKERS) as u32;
        let service = ServiceProfile {
            lifetime_ms: self.last_ms - self.first_ms + LINGER_MS,
            load,
            worker_rps,
            warm_up_ms: WARM_UP_MS,
        };
        let group = GroupSpec {
            name: "server".into(),
            command: vec!["replayed".into()],
            min_workers: 1,
            max_workers,
            gang: false,
            resources: gpu_resources(MILLI),
            ..GroupSpec::default()
        };
        let spec = JobSpec {
            name: model.clone(),
            user: "services".into(),
            groups: vec![group].into(),
            ..JobSpec::default()
        };
        TraceJob {
            key: model,
            submit_ms: self.first_ms,
            spec: Arc::new(spec),
            truth: JobTruth::Model(Arc::new(ServiceModel(Arc::new(service)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_become_load_in_steps() {
        let mut requests = ModelRequests::default();
        // Two requests in one step, one in the next, and one after a pause. Each takes 30 s.
        for at_ms in [600_000, 700_000, 900_000, 1_800_000] {
            requests.add(at_ms, 30_000);
        }
        let job = requests.into_job("m".into());
        let JobTruth::Model(model) = &job.truth else {
            panic!("expected a service model")
        };
        // The model is a trait object, so its fields are visible only through `Debug`.
        let debug = format!("{model:?}");
        // The requests span 20 minutes, and the service lingers for an hour.
        assert!(debug.contains("lifetime_ms: 4800000"), "{debug}");
        assert!(debug.contains("worker_rps: 0.0333"), "{debug}");
        // The rates are two requests, and one request, in 300 s.
        let steps = "load: [(0, 0.006666666666666667), (300000, 0.0033333333333333335), (600000, 0.0), \
            (1200000, 0.0033333333333333335), (1500000, 0.0)]";
        assert!(debug.contains(steps), "{debug}");
        assert_eq!(job.spec.groups[0].max_workers, 1);
    }
}
