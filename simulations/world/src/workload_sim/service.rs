//! Simulated services, which serve a time-varying request load.
//!
//! A service ends a fixed time after its submission, whether or not it was running. It tells the scheduler how many
//! workers the load needs, and counts the requests that it could not serve.

use std::sync::Arc;

use berth_planner::estimate::{JobEstimate, JobSpeed, WorkerConfiguration};
use berth_types::{GoodputLedger, TimeClass};

use super::behaviour::{
    JobBehaviour, JobModel, SimAllocation, SimJobExit, SimRequestCounts, SimStopReason,
};
use super::trace::{RecordedEnd, TraceJob};

/// A service's lifetime, load and capacity.
#[derive(Clone, Debug, PartialEq)]
pub struct ServiceProfile {
    /// Counted from submission.
    pub lifetime_ms: u64,
    /// `(time since submission, requests per second from then on)`, in time order. The load is 0 before the first
    /// entry.
    pub load: Vec<(u64, f64)>,
    /// Requests per second that one worker serves on a GPU of speed 1.
    pub worker_rps: f64,
    /// Time from an attempt's start until it serves requests.
    pub warm_up_ms: u64,
}

impl ServiceProfile {
    /// Requests per second at a time after the submission.
    pub fn load_at(&self, since_submit_ms: u64) -> f64 {
        let past = &self.load[..self.changes_until(since_submit_ms)];
        past.last().map_or(0.0, |&(_, load)| load)
    }

    /// When the load changes next.
    fn next_change_ms(&self, since_submit_ms: u64) -> Option<u64> {
        let next = self.load.get(self.changes_until(since_submit_ms));
        next.map(|&(from_ms, _)| from_ms)
    }

    /// The number of entries of `load` that have taken effect.
    fn changes_until(&self, since_submit_ms: u64) -> usize {
        self.load
            .partition_point(|&(from_ms, _)| from_ms <= since_submit_ms)
    }

    /// Counts the requests between two times since submission, if at most `limit` per second can be served.
    fn requests(&self, from_ms: u64, to_ms: u64, limit: f64) -> SimRequestCounts {
        let mut sum = SimRequestCounts::default();
        let mut at_ms = from_ms;
        while at_ms < to_ms {
            let until_ms = self.next_change_ms(at_ms).unwrap_or(to_ms).min(to_ms);
            let seconds = (until_ms - at_ms) as f64 / 1_000.0;
            let load = self.load_at(at_ms);
            sum.received += load * seconds;
            sum.served += load.min(limit) * seconds;
            at_ms = until_ms;
        }
        sum
    }
}

/// The job model for a [`ServiceProfile`], shared across runs.
#[derive(Clone, Debug)]
pub struct ServiceModel(pub Arc<ServiceProfile>);

impl JobModel for ServiceModel {
    fn instantiate(&self, job: &TraceJob) -> Box<dyn JobBehaviour> {
        let mut behaviour = ServiceJob {
            service: Arc::clone(&self.0),
            submit_ms: job.submit_ms,
            at_ms: job.submit_ms,
            started_ms: 0,
            ready_ms: 0,
            capacity_rps: 0.0,
            speed_factor: 1.0,
            spent: GoodputLedger::default(),
            counts: SimRequestCounts::default(),
            is_running: false,
            estimate: None,
        };
        behaviour.update_estimate();
        Box::new(behaviour)
    }
}

/// The state of a service in one run.
#[derive(Debug)]
struct ServiceJob {
    service: Arc<ServiceProfile>,
    submit_ms: u64,
    /// Requests are counted up to here.
    at_ms: u64,
    started_ms: u64,
    /// When the current attempt has warmed up.
    ready_ms: u64,
    /// Requests per second that all workers together serve at full speed.
    capacity_rps: f64,
    speed_factor: f64,
    spent: GoodputLedger,
    counts: SimRequestCounts,
    is_running: bool,
    estimate: Option<Arc<JobEstimate>>,
}

/// Tells the scheduler how much of the current load a number of workers can serve.
#[derive(Debug)]
struct ServiceSpeedModel {
    load: f64,
    worker_rps: f64,
}

impl JobSpeed for ServiceSpeedModel {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        Some((self.worker_rps * f64::from(configuration.workers)).min(self.load))
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        Some(self.worker_rps * f64::from(configuration.workers))
    }
}

impl ServiceJob {
    fn end_ms(&self) -> u64 {
        self.submit_ms.saturating_add(self.service.lifetime_ms)
    }

    fn current_load(&self) -> f64 {
        self.service.load_at(self.at_ms - self.submit_ms)
    }

    fn update_estimate(&mut self) {
        let load = self.current_load();
        let worker_rps = self.service.worker_rps;
        let workers = (load / worker_rps).ceil().max(1.0);
        self.estimate = Some(Arc::new(JobEstimate {
            speed: Some(Arc::new(ServiceSpeedModel { load, worker_rps })),
            restart_ms: self.service.warm_up_ms,
            // A service has no state to lose.
            checkpoints_on_stop: true,
            is_resize_safe: true,
            max_workers: workers.min(f64::from(u32::MAX)) as u32,
            ..JobEstimate::default()
        }));
    }

    /// Counts requests up to `now_ms`, or to the end of the service's lifetime.
    fn count_requests(&mut self, now_ms: u64) {
        let now_ms = now_ms.min(self.end_ms()).max(self.at_ms);
        let load_before = self.current_load();
        // Requests go unserved while the service is pending or warming up.
        let cold_until_ms = if self.is_running {
            self.ready_ms.clamp(self.at_ms, now_ms)
        } else {
            now_ms
        };
        self.serve_until(cold_until_ms, 0.0);
        self.serve_until(now_ms, self.capacity_rps * self.speed_factor);
        if self.current_load() != load_before {
            self.update_estimate();
        }
    }

    fn serve_until(&mut self, until_ms: u64, limit_rps: f64) {
        let from_ms = self.at_ms - self.submit_ms;
        let to_ms = until_ms - self.submit_ms;
        let counts = self.service.requests(from_ms, to_ms, limit_rps);
        self.counts.received += counts.received;
        self.counts.served += counts.served;
        self.at_ms = until_ms;
    }
}

impl JobBehaviour for ServiceJob {
    fn on_start(&mut self, allocation: &SimAllocation, now_ms: u64) {
        self.count_requests(now_ms);
        let workers: u32 = allocation.workers.iter().sum();
        self.capacity_rps = self.service.worker_rps * f64::from(workers) * allocation.speed();
        self.speed_factor = 1.0;
        self.started_ms = now_ms;
        self.ready_ms = now_ms.saturating_add(self.service.warm_up_ms);
        self.is_running = true;
    }

    fn due_ms(&self) -> Option<u64> {
        let since_submit_ms = self.at_ms - self.submit_ms;
        let change_ms = self.service.next_change_ms(since_submit_ms);
        let change_ms = change_ms.map_or(u64::MAX, |ms| self.submit_ms.saturating_add(ms));
        Some(change_ms.min(self.end_ms()).max(self.started_ms))
    }

    fn advance(&mut self, now_ms: u64) -> Option<SimJobExit> {
        self.count_requests(now_ms);
        // A service that only starts after its lifetime has passed ends at once.
        let end_ms = self.end_ms().max(self.started_ms);
        let until_ms = end_ms.min(now_ms);
        let ready_ms = self.ready_ms.min(until_ms);
        self.spent = GoodputLedger::from([
            (TimeClass::Startup, ready_ms - self.started_ms),
            (TimeClass::Productive, until_ms - ready_ms),
            (TimeClass::Idle, now_ms - until_ms),
        ]);
        (end_ms <= now_ms).then_some(SimJobExit {
            at_ms: end_ms,
            end: RecordedEnd::Completed,
        })
    }

    fn on_stop(&mut self, _now_ms: u64, _reason: SimStopReason) -> GoodputLedger {
        self.is_running = false;
        self.spent
    }

    fn on_speed(&mut self, speed_factor: f64, _now_ms: u64) {
        self.speed_factor = speed_factor;
    }

    fn take_estimate(&mut self) -> Option<Arc<JobEstimate>> {
        self.estimate.take()
    }

    fn request_counts(&mut self, now_ms: u64) -> Option<SimRequestCounts> {
        self.count_requests(now_ms);
        Some(self.counts)
    }
}
