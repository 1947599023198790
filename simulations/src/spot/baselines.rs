//! Rules to compare with. They have the same information and actions as the learned policy.

use berth_rental::CapacityEvent;

use super::replay::{RentalMode, ReplayedJob, SpotPolicy, SpotSetting, score};
use super::series::SpotSeries;

/// Uniform Progress (Wu et al., "Can't Be Late", NSDI 2024).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UniformProgress {
    /// As in the authors' simulator (`rc_cr_threshold`), a job leaves on-demand only for spot.
    Simulator,
    /// As the paper's rules can be read, a job that has caught up also leaves on-demand to wait.
    Paper,
}

impl SpotPolicy for UniformProgress {
    fn choose(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> RentalMode {
        if job.mode == RentalMode::Spot {
            return RentalMode::Spot;
        }
        if job.slack <= 2 * setting.restart {
            return RentalMode::OnDemand;
        }
        let done = setting.work - job.work;
        let elapsed = done + setting.slack - job.slack;
        let lead = |time: u32| {
            f64::from(done) - f64::from(time) * f64::from(setting.work) / setting.deadline() as f64
        };
        let must_stay = lead(elapsed + 2 * setting.restart) <= 0.0
            || (job.is_refused && *self == Self::Simulator);
        if job.mode == RentalMode::OnDemand && must_stay {
            RentalMode::OnDemand
        } else if !job.is_refused {
            RentalMode::Spot
        } else if lead(elapsed) < 0.0 {
            RentalMode::OnDemand
        } else {
            RentalMode::Wait
        }
    }
}

/// Keeps a reserve of slack in proportion to the work left. A job's lead is its slack beyond that reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct PacedRule {
    /// The reserve at the start, as a share of the slack.
    pace: f64,
    /// The lead, in restarts, from which a job on on-demand tries spot.
    spot_lead: f64,
    /// The lead from which it gives its node back and waits.
    wait_lead: f64,
    /// Steps of an outage that a job sits out even without a lead.
    patience: u32,
    /// Steps between launches from on-demand. Rare launches skip much of the capacity that does not last.
    retry: u32,
    /// Steps for which probes must have found capacity after an outage before a waiting job takes it.
    idle_probes: usize,
    /// The same for a job on on-demand.
    busy_probes: usize,
    /// The step of the latest refusal or reclaim.
    refused_at: Option<usize>,
}

impl PacedRule {
    /// Uses spot or waits until the slack is gone.
    pub(super) const GREEDY: Self = Self {
        pace: 0.0,
        spot_lead: f64::INFINITY,
        wait_lead: f64::INFINITY,
        patience: 0,
        retry: 1,
        idle_probes: 0,
        busy_probes: 0,
        refused_at: None,
    };

    fn grid() -> Vec<Self> {
        const NEVER: f64 = f64::INFINITY;
        const ALWAYS: f64 = f64::NEG_INFINITY;
        let leads = [[ALWAYS, NEVER], [ALWAYS, 4.0], [0.0, NEVER], [2.0, 2.0]];
        let mut rules = Vec::new();
        for pace in [0.0, 0.25, 0.5, 0.75, 1.0, 1.5] {
            for [spot_lead, wait_lead] in leads {
                for patience in [0, 2, 4] {
                    let rule = Self {
                        pace,
                        spot_lead,
                        wait_lead,
                        patience,
                        ..Self::GREEDY
                    };
                    rules.extend([1, 3, 6, 12].map(|retry| Self { retry, ..rule }));
                    for idle_probes in [0, 1, 2] {
                        rules.extend([1, 2, 3, 5, 8].map(|busy_probes| Self {
                            idle_probes,
                            busy_probes,
                            ..rule
                        }));
                    }
                }
            }
        }
        rules
    }

    /// The rule that is cheapest on the first halves.
    pub(super) fn tune(all_series: &[SpotSeries], setting: &SpotSetting) -> Self {
        let mut best = Self::GREEDY;
        let mut least = f64::INFINITY;
        for rule in Self::grid() {
            let scores = all_series
                .iter()
                .map(|series| score(series, setting, series.first_half(), &rule));
            let cost: f64 = scores.map(|score| score.mean_cost).sum();
            if cost < least {
                least = cost;
                best = rule;
            }
        }
        best
    }

    fn lead(&self, job: &ReplayedJob, setting: &SpotSetting) -> f64 {
        let reserve =
            self.pace * f64::from(setting.slack) * f64::from(job.work) / f64::from(setting.work);
        (f64::from(job.slack) - reserve) / f64::from(setting.restart)
    }

    fn wants_spot(&self, job: &ReplayedJob, setting: &SpotSetting) -> bool {
        if job.is_refused || job.slack < 2 * setting.restart {
            return false;
        }
        job.mode == RentalMode::Wait
            || (job.mode_age.is_multiple_of(self.retry)
                && self.lead(job, setting) >= self.spot_lead)
    }

    fn has_settled(&self, job: &ReplayedJob) -> bool {
        let probes = if job.mode == RentalMode::Wait {
            self.idle_probes
        } else {
            self.busy_probes
        };
        self.refused_at
            .is_none_or(|refused_at| job.now > refused_at + probes)
    }
}

impl SpotPolicy for PacedRule {
    fn choose(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> RentalMode {
        if job.mode == RentalMode::Spot || (self.has_settled(job) && self.wants_spot(job, setting))
        {
            return RentalMode::Spot;
        }
        let lead = self.lead(job, setting);
        match job.mode {
            RentalMode::Wait if lead >= 0.0 || job.mode_age < self.patience => RentalMode::Wait,
            RentalMode::OnDemand if lead >= self.wait_lead => RentalMode::Wait,
            _ => RentalMode::OnDemand,
        }
    }

    fn wants_probe(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> bool {
        !self.has_settled(job) && self.wants_spot(job, setting)
    }

    fn observe(&mut self, event: CapacityEvent, now: usize) {
        if matches!(event, CapacityEvent::Refused | CapacityEvent::Reclaimed) {
            self.refused_at = Some(now);
        }
    }
}
