//! What a made-up task does. Its command is `made-up SECONDS PERCENT [slow|fails|LEARNING_RATE]`.

use berth_proto::v1::{self, task_event::Kind};

use super::chance;

const STEP_MS: u64 = 400;
/// Steps between two evaluations, and between two checkpoints.
const EVERY: (u64, u64) = (20, 100);
/// The rank of a slow job that is to blame, and the step from which on it is.
const SLOW: (u32, u64) = (2, 25);
/// Steps whose lines a log has.
const LOGGED: u64 = 200;

pub(super) struct Work {
    pub(super) key: v1::TaskKey,
    pub(super) gpus: Vec<u32>,
    since_ms: u64,
    first_step: u64,
    steps: u64,
    percent: f64,
    kind: String,
    told_step: u64,
    times: v1::StepTimes,
}

impl Work {
    pub(super) fn new(launch: &v1::LaunchTask, now_ms: u64) -> Self {
        let number = |at: usize| {
            launch
                .command
                .get(at)
                .and_then(|word| word.parse::<f64>().ok())
        };
        let first_step = launch.resume_from.first().map_or(0, |saved| saved.step);
        Self {
            key: launch.key.unwrap_or_default(),
            gpus: launch.gpus.iter().map(|share| share.gpu).collect(),
            since_ms: now_ms,
            first_step,
            steps: (number(1).unwrap_or(60.0) * 1e3) as u64 / STEP_MS,
            percent: number(2).unwrap_or(0.0),
            kind: launch.command.get(3).cloned().unwrap_or_default(),
            told_step: first_step,
            times: v1::StepTimes::default(),
        }
    }

    fn step(&self, now_ms: u64) -> u64 {
        (self.first_step + now_ms.saturating_sub(self.since_ms) / STEP_MS).min(self.steps)
    }

    /// Its exit code, once it is over.
    pub(super) fn end(&self, now_ms: u64) -> Option<i32> {
        (self.step(now_ms) == self.steps).then(|| i32::from(self.kind == "fails"))
    }

    pub(super) fn percent(&self, now_ms: u64) -> u64 {
        let noise = chance(self.key.job << 8 | u64::from(self.key.rank), now_ms / 5_000);
        (self.percent * (0.92 + 0.12 * noise)).min(100.0) as u64
    }

    fn loss(&self, step: u64) -> f64 {
        let rate = self
            .kind
            .parse()
            .unwrap_or(1e-3 * (0.5 + chance(self.key.job, 1)));
        let floor = 0.35 + 0.4 * (f64::log10(rate) + 3.0).powi(2) + 0.2 * chance(self.key.job, 2);
        let noise = 0.94 + 0.12 * chance(self.key.job, step);
        (floor + 4.0 / (1.0 + step as f64 * rate.sqrt() * 2.0)) * noise
    }

    fn figures(&self, steps: &[u64]) -> Kind {
        let curve = |name: &str, steps: Vec<u64>, of: fn(f64) -> f64| v1::Curve {
            name: name.to_owned(),
            values: steps.iter().map(|step| of(self.loss(*step))).collect(),
            steps,
        };
        let evaluated = steps.iter().copied().filter(|step| step % EVERY.0 == 0);
        Kind::Figures(v1::TaskFigures {
            key: Some(self.key),
            rank: 0,
            curves: vec![
                curve("loss", steps.to_vec(), |loss| loss),
                curve("accuracy", evaluated.collect(), |loss| (-loss / 3.0).exp()),
            ],
        })
    }

    fn checkpoint(&self, step: u64) -> Kind {
        Kind::CheckpointVerified(v1::CheckpointVerified {
            job: self.key.job,
            record: Some(v1::CheckpointRecord {
                epoch: self.key.epoch,
                step,
                path: format!("/simulated/{}/step-{step}", self.key.job),
                bytes: 3 << 30,
                manifest_sha256: "0".repeat(64),
                save_ms: 900,
            }),
            trains_on: false,
        })
    }

    /// What it has done since the last time.
    pub(super) fn news(&mut self, now_ms: u64) -> Vec<Kind> {
        let step = self.step(now_ms);
        let new = Vec::from_iter(std::mem::replace(&mut self.told_step, step) + 1..=step);
        let is_slow = self.kind == "slow" && self.key.rank == SLOW.0 && step > SLOW.1;
        let (count, step_us) = (new.len() as u64, STEP_MS * 1_000);
        let compute_us = step_us * if is_slow { 9 } else { 6 } / 10;
        self.times.total_us += count * step_us;
        self.times.compute_us += count * compute_us;
        self.times.samples += count * 32;
        let read_ms = count * STEP_MS * self.gpus.len() as u64;
        let usage = v1::Usage {
            read_ms,
            busy_ms: read_ms * self.percent(now_ms) / 100,
            peak_pct: self.percent(now_ms) as u32,
            busy_gpus: self.gpus.len() as u32,
            ..v1::Usage::default()
        };
        let (key, usage) = (Some(self.key), Some(usage));
        let mut news = vec![Kind::Usage(v1::TaskUsage {
            key,
            usage,
            idle_ms: 0,
        })];
        if self.kind == "serves" || new.is_empty() {
            return news;
        }
        news.push(Kind::Progress(v1::TaskProgress {
            key,
            step,
            samples: step * 32,
            step_us: Some(step_us),
            times: Some(self.times),
            ..v1::TaskProgress::default()
        }));
        if self.key.rank == 0 {
            news.push(self.figures(&new));
            news.extend(
                (new.iter().rfind(|step| *step % EVERY.1 == 0)).map(|step| self.checkpoint(*step)),
            );
        }
        news
    }

    pub(super) fn log(&self, now_ms: u64) -> String {
        let steps =
            (self.first_step + 1..=self.step(now_ms).min(self.first_step + LOGGED)).step_by(5);
        let lines = steps.map(|step| {
            format!(
                "step {step} of {}: loss {:.4}\n",
                self.steps,
                self.loss(step)
            )
        });
        let last = match self.end(now_ms) {
            Some(1) => "RuntimeError: CUDA out of memory (simulated)\n",
            _ => "",
        };
        format!(
            "this job is simulated, and runs no program\n{}{last}",
            String::from_iter(lines)
        )
    }
}
