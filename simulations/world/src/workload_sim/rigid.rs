//! Rigid jobs: a recorded amount of work, done at the speed of the slowest GPU.

use std::sync::Arc;

use berth_planner::estimate::{Insight, Prediction, Speed};
use berth_types::Ledger;

use super::behaviour::{Behaviour, Ended, Held, Stop, Told};
use super::scaling::{Known, Scaling, gain_over};
use super::settings::{Foresight, Setting};
use super::trace::{Rigid, TraceJob};
use super::work_progress::WorkProgress;

/// A job with a recorded duration.
#[derive(Debug)]
pub(super) struct RigidJob {
    work_progress: WorkProgress,
    /// If more workers make it faster: by how much.
    known: Option<Arc<Known>>,
    /// What is to be told next, and what was told first.
    insight: Option<Arc<Insight>>,
    told: Option<Arc<Insight>>,
    /// Its fewest workers, if it gains from more as [`Scaling::Doubling`] says.
    least: Option<u32>,
}

impl RigidJob {
    pub(super) fn new(rigid: Rigid, job: &TraceJob, setting: &Setting) -> Self {
        let overhead = setting.overheads.of(&job.spec);
        let duration = match setting.foresight {
            Foresight::True if rigid.run_ms < u64::MAX => Some(Prediction {
                median_ms: rigid.run_ms,
                log_sd: 0.0,
            }),
            Foresight::True | Foresight::Blind => None,
        };
        let known = (setting.scaling == Scaling::Usual).then(|| {
            Arc::new(Known {
                cluster: Arc::clone(&setting.cluster),
                spec: Arc::clone(&job.spec),
            })
        });
        let speed = known.clone().map(|known| known as Arc<dyn Speed>);
        let is_told = duration.is_some()
            || overhead.restart_ms > 0
            || speed.is_some()
            || setting.guarantees != super::Guarantees::Off && !overhead.eviction_loses;
        let insight = is_told.then(|| {
            Arc::new(Insight {
                duration,
                speed,
                restart_ms: overhead.restart_ms,
                saves: !overhead.eviction_loses,
                resizes: true,
                ..Insight::default()
            })
        });
        Self {
            work_progress: WorkProgress::new(rigid.run_ms, rigid.end, overhead),
            told: insight.clone(),
            insight,
            least: (setting.scaling == Scaling::Doubling).then(|| job.spec.min_workers()),
            known,
        }
    }
}

impl Behaviour for RigidJob {
    fn on_start(&mut self, held: &Held, now_ms: u64) {
        let workers = held.workers.iter().sum();
        let gain = self
            .known
            .as_ref()
            .map_or(1.0, |known| gain_over(&known.spec, workers, held.detour));
        let gain = self
            .least
            .map_or(gain, |least| super::scaling::doubling(least, workers));
        self.work_progress.start(held.speed() * gain, now_ms);
    }

    fn on_succession(&mut self, succession: super::Succession, now_ms: u64) {
        let change = Some(self.work_progress.succeed(succession, now_ms));
        self.insight = (self.told.as_deref()).map(|told| {
            Arc::new(Insight {
                change,
                ..told.clone()
            })
        });
    }

    fn on_fetch(&mut self, fetch_ms: u64) {
        self.work_progress.delay(fetch_ms);
    }

    fn due_ms(&self) -> Option<u64> {
        self.work_progress.due_ms()
    }

    fn advance(&mut self, now_ms: u64) -> Option<Ended> {
        self.work_progress.advance(now_ms)
    }

    fn on_stop(&mut self, _now_ms: u64, why: Stop) -> Ledger {
        self.work_progress.stop(why)
    }

    fn on_speed(&mut self, share: f64, _now_ms: u64) {
        self.work_progress.set_share(share);
    }

    fn saves_ms(&self) -> Option<u64> {
        self.work_progress.saves_ms()
    }

    fn told(&self, now_ms: u64) -> Option<Told> {
        self.work_progress.told(now_ms)
    }

    fn insight(&mut self) -> Option<Arc<Insight>> {
        self.insight.take()
    }
}
