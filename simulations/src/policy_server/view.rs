//! What a policy sees of a caller's cluster: a state with the caller's nodes and jobs as masters would have them.

use std::sync::Arc;

use berth_api::planning::{KnownJob, KnownNode, KnownSpeed, Question};
use berth_planner::estimate::{Configuration, Insight, Record, Speed};
use berth_planner::policy::View;
use berth_state::{Job, Node, Queue, State};
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, CheckpointRecord, DEFAULT_QUEUE, Drain, Epoch, MILLI,
    PastAttempt, TaskPhase, TaskRecord,
};

/// The view of a sound question, in this round of its session.
pub fn view(question: Question, round: u64) -> View {
    let now_ms = question.now_ms;
    let mut state = State {
        time_ms: now_ms,
        ..State::new()
    };
    for node in question.nodes {
        state.nodes.insert(node.id, Arc::new(record_of(node)));
    }
    let queue = |rules| Queue {
        rules,
        had_until_ms: now_ms,
        ..Queue::default()
    };
    if !question.queues.is_empty() {
        let usual = queue(Default::default());
        state.queues.insert(DEFAULT_QUEUE.into(), usual);
    }
    for (name, rules) in question.queues {
        state.queues.insert(name.into(), queue(rules));
    }
    let mut insights = berth_planner::estimate::Insights::new();
    for known in question.jobs {
        state.next_job = state.next_job.max(known.id.0.saturating_add(1));
        if let Some(insight) = insight(&known, now_ms) {
            insights.insert(known.id, Arc::new(insight));
        }
        state.jobs.insert(known.id, Arc::new(job(known)));
    }
    state.rebuild_derived();
    View {
        round,
        // As the twin draws it.
        seed: question.seed ^ round.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        now_ms,
        state,
        insights,
        pools: Arc::default(),
        telemetry: Default::default(),
    }
}

fn record_of(node: KnownNode) -> Node {
    let mut record = Node::new(node.id, Arc::new(node.spec), 1, 0);
    record.drain = node.draining.then(|| Drain {
        reason: "it is draining".to_owned(),
        evict: false,
    });
    record
}

fn job(known: KnownJob) -> Job {
    let mut job = Job::new(known.id, Arc::new(known.spec), known.submitted_ms);
    job.not_before_ms = known.not_before_ms;
    if known.ran_ms > 0 {
        // One attempt that was evicted with its work saved stands for all.
        job.epoch = Epoch(1);
        job.past.push(PastAttempt {
            epoch: job.epoch,
            started_ms: known.since_ms.saturating_sub(known.ran_ms),
            ended_ms: known.since_ms,
            end: AttemptEnd::Evicted {
                reason: String::new(),
            },
            nodes: Vec::new(),
            resumed_step: None,
            usage: None,
            beside: None,
            gpus: Vec::new(),
            workers: 0,
        });
        job.checkpoints.push(CheckpointRecord {
            epoch: job.epoch,
            step: 0,
            path: String::new(),
            bytes: 0,
            manifest_sha256: String::new(),
            save_ms: 0,
        });
        let milligpu = job.spec.min_milligpu();
        job.attained_gpu_ms = known.ran_ms.saturating_mul(milligpu) / u64::from(MILLI);
        job.first_started_ms = Some(known.submitted_ms);
    }
    if !known.tasks.is_empty() {
        let since_ms = known.since_ms;
        let phase = TaskPhase::Running { since_ms };
        let tasks = known.tasks.into_iter();
        job.epoch.0 += 1;
        job.first_started_ms.get_or_insert(since_ms);
        job.attempt = Some(Box::new(Attempt {
            epoch: job.epoch,
            phase: AttemptPhase::Running,
            tasks: tasks
                .map(|placement| TaskRecord { placement, phase })
                .collect(),
            master_port: 0,
            started_ms: since_ms,
            resumed_step: None,
            placed_because: String::new(),
            ports: Vec::new(),
            usage: None,
            beside: None,
            generation: None,
        }));
    }
    job
}

fn insight(known: &KnownJob, now_ms: u64) -> Option<Insight> {
    if known.speeds.is_empty() && known.restart_ms == 0 && known.restarts == 0 {
        return None;
    }
    let speeds = (!known.speeds.is_empty()).then(|| Speeds::new(&known.speeds));
    let record = known.work_left.map(|left| Record {
        // Counted from the end, so that it grows as the job gets on.
        done: -left,
        total: Some(0.0),
        at_ms: now_ms,
        ..Record::default()
    });
    Some(Insight {
        speed: speeds.map(|speeds| Arc::new(speeds) as Arc<dyn Speed>),
        restart_ms: known.restart_ms,
        restarts: known.restarts,
        record: record.map(Arc::new),
        ..Insight::default()
    })
}

/// What a caller knows of a job's speed, by model and size.
#[derive(Debug)]
struct Speeds(Vec<KnownSpeed>);

impl Speeds {
    fn new(known: &[KnownSpeed]) -> Self {
        let mut known = known.to_vec();
        known.sort_by_key(|speed| speed.workers);
        Self(known)
    }

    /// Units of work per second, see `KnownSpeed` in `planning.proto`.
    fn per_s(&self, gpu_model: &str, workers: u32) -> Option<f64> {
        let of = |model: &str| {
            let is_meant = |speed: &&KnownSpeed| speed.gpu_model.eq_ignore_ascii_case(model);
            self.0.iter().filter(is_meant).collect::<Vec<_>>()
        };
        let mut sizes = of(gpu_model);
        if sizes.is_empty() {
            sizes = of("");
        }
        let above = sizes.partition_point(|speed| speed.workers <= workers);
        let below = above.checked_sub(1).map(|at| sizes[at]);
        match (below, sizes.get(above)) {
            (None, None) => None,
            (Some(below), None) => Some(below.per_s),
            (below, Some(above)) => {
                let (from, from_per_s) = below.map_or((0, 0.0), |b| (b.workers, b.per_s));
                let part = f64::from(workers - from) / f64::from(above.workers - from);
                Some(from_per_s + part * (above.per_s - from_per_s))
            }
        }
    }
}

impl Speed for Speeds {
    fn goodput(&self, configuration: &Configuration<'_>) -> Option<f64> {
        self.per_s(configuration.gpu_model, configuration.workers)
    }

    fn steps_per_s(&self, configuration: &Configuration<'_>) -> Option<f64> {
        self.goodput(configuration)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speeds_are_interpolated_between_sizes_and_never_beyond_them() {
        let speed = |gpu_model: &str, workers, per_s| KnownSpeed {
            gpu_model: gpu_model.to_owned(),
            workers,
            per_s,
        };
        let known = [
            speed("a100", 8, 60.0),
            speed("a100", 2, 20.0),
            speed("", 1, 3.0),
        ];
        let speeds = Speeds::new(&known);
        for (gpu_model, workers, per_s) in [
            ("a100", 1, 10.0),
            ("A100", 2, 20.0),
            ("a100", 5, 40.0),
            ("a100", 8, 60.0),
            ("a100", 64, 60.0),
            ("t4", 1, 3.0),
        ] {
            let found = speeds.per_s(gpu_model, workers);
            assert_eq!(found, Some(per_s), "{workers} on {gpu_model}");
        }
        assert_eq!(Speeds::new(&known[..2]).per_s("t4", 1), None);
    }
}
