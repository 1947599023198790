//! Plays one job with a deadline through a series. A policy sees the series only through its own launches.

use std::ops::Range;

use berth_rental::CapacityEvent;

use super::series::SpotSeries;

/// Steps between the starts of jobs. It is a prime, so that they begin at all times of day.
pub(super) const START_STRIDE: usize = 37;
/// A granted probe is billed for the provider's minimum of 60 s.
const PROBE_STEPS: f64 = 0.1;

/// Times are in steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpotSetting {
    pub work: u32,
    /// The deadline less the work. It is at least `restart`.
    pub slack: u32,
    pub restart: u32,
    /// Relative to on-demand.
    pub spot_price: f64,
}

impl SpotSetting {
    pub(super) fn deadline(&self) -> usize {
        (self.work + self.slack) as usize
    }

    /// The starts of the jobs that fit into `half`.
    pub(super) fn starts(&self, half: Range<usize>) -> impl Iterator<Item = usize> {
        (half.start..half.end.saturating_sub(self.deadline())).step_by(START_STRIDE)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RentalMode {
    Wait,
    Spot,
    OnDemand,
}

/// All that a policy knows about its job. Times are in steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayedJob {
    pub now: usize,
    pub work: u32,
    pub slack: u32,
    pub mode: RentalMode,
    /// Steps since the mode last changed.
    pub mode_age: u32,
    /// A launch was refused or the instance reclaimed in this step.
    pub is_refused: bool,
}

impl ReplayedJob {
    fn switch(&mut self, mode: RentalMode) {
        if mode != self.mode {
            self.mode = mode;
            self.mode_age = 0;
        }
    }

    fn is_working(&self, setting: &SpotSetting) -> bool {
        self.mode != RentalMode::Wait && self.mode_age >= setting.restart
    }

    /// The deadline mask: after the step, there must still be time to start on on-demand.
    fn masked(mut self, wanted: RentalMode, setting: &SpotSetting) -> RentalMode {
        self.switch(wanted);
        if self.slack >= setting.restart + u32::from(!self.is_working(setting)) {
            wanted
        } else {
            RentalMode::OnDemand
        }
    }
}

pub(super) trait SpotPolicy {
    /// `Spot` launches an instance if the job has none. After a refusal, the policy is asked again.
    fn choose(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> RentalMode;

    /// Whether to launch an instance and give it back at once, before choosing.
    fn wants_probe(&mut self, _job: &ReplayedJob, _setting: &SpotSetting) -> bool {
        false
    }

    fn observe(&mut self, _event: CapacityEvent, _now: usize) {}
}

fn spot_event(from: RentalMode, to: RentalMode) -> Option<CapacityEvent> {
    match (from, to) {
        (RentalMode::Spot, RentalMode::Spot) => Some(CapacityEvent::Running),
        (RentalMode::Spot, _) => Some(CapacityEvent::Released),
        (_, RentalMode::Spot) => Some(CapacityEvent::Granted),
        _ => None,
    }
}

pub(super) struct ReplayOutcome {
    /// Relative to running on on-demand alone.
    pub cost: f64,
    pub end: usize,
}

/// A refused launch is free. The job's instance is billed in whole steps, also while the job restarts.
pub(super) fn play(
    series: &SpotSeries,
    setting: &SpotSetting,
    start: usize,
    policy: &mut impl SpotPolicy,
) -> ReplayOutcome {
    let mut job = ReplayedJob {
        now: start,
        work: setting.work,
        slack: setting.slack,
        mode: RentalMode::Wait,
        mode_age: 0,
        is_refused: false,
    };
    let mut cost = 0.0;
    while job.work > 0 {
        let has_capacity = series.has_capacity.get(job.now) == Some(&true);
        job.is_refused = job.mode == RentalMode::Spot && !has_capacity;
        if job.is_refused {
            policy.observe(CapacityEvent::Reclaimed, job.now);
            job.switch(RentalMode::Wait);
        }
        if job.mode != RentalMode::Spot && !job.is_refused && policy.wants_probe(&job, setting) {
            if has_capacity {
                cost += PROBE_STEPS * setting.spot_price;
                policy.observe(CapacityEvent::Granted, job.now);
                policy.observe(CapacityEvent::Released, job.now);
            } else {
                policy.observe(CapacityEvent::Refused, job.now);
                job.is_refused = true;
            }
        }
        let mut mode = job.masked(policy.choose(&job, setting), setting);
        if mode == RentalMode::Spot && !has_capacity {
            policy.observe(CapacityEvent::Refused, job.now);
            job.is_refused = true;
            mode = match policy.choose(&job, setting) {
                RentalMode::Spot => job.masked(job.mode, setting),
                wanted => job.masked(wanted, setting),
            };
        }
        if let Some(event) = spot_event(job.mode, mode) {
            policy.observe(event, job.now);
        }
        job.switch(mode);
        cost += match mode {
            RentalMode::Wait => 0.0,
            RentalMode::Spot => setting.spot_price,
            RentalMode::OnDemand => 1.0,
        };
        if job.is_working(setting) {
            job.work -= 1;
        } else {
            job.slack = job.slack.saturating_sub(1);
        }
        job.mode_age += 1;
        job.now += 1;
    }
    if job.mode == RentalMode::Spot {
        policy.observe(CapacityEvent::Released, job.now);
    }
    ReplayOutcome {
        cost: cost / f64::from(setting.work + setting.restart),
        end: job.now,
    }
}

pub(super) struct SeriesScore {
    pub mean_cost: f64,
    pub missed_deadlines: usize,
}

/// Jobs overlap in time, so each gets its own copy of the policy: what one has seen would be the next one's future.
pub(super) fn score(
    series: &SpotSeries,
    setting: &SpotSetting,
    half: Range<usize>,
    policy: &(impl SpotPolicy + Clone),
) -> SeriesScore {
    let mut score = SeriesScore {
        mean_cost: 0.0,
        missed_deadlines: 0,
    };
    let jobs = setting.starts(half.clone()).count();
    for start in setting.starts(half) {
        let outcome = play(series, setting, start, &mut policy.clone());
        score.mean_cost += outcome.cost / jobs as f64;
        score.missed_deadlines += usize::from(outcome.end > start + setting.deadline());
    }
    score
}
