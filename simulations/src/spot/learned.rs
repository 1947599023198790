//! Connects the masters' model and decision code to the replay.

use berth_rental::{
    AvailabilityModel, CandidateKind, CapacityEvent, ReclaimLoss, RentalAdviser, RentalCandidate,
    RentalChoice, RentalDecision, RentalJob, RentalState,
};

use super::replay::{RentalMode, ReplayedJob, SpotPolicy, SpotSetting, play};
use super::series::{STEP_MS, SpotSeries};

/// Indices of the candidates.
const SPOT: usize = 0;
const ON_DEMAND: usize = 1;

#[derive(Clone)]
pub(super) struct LearnedRental {
    model: AvailabilityModel,
    adviser: RentalAdviser,
    offering: String,
    nodes: u32,
}

impl LearnedRental {
    pub(super) fn new(model: AvailabilityModel, series: &SpotSeries) -> Self {
        Self {
            model,
            adviser: RentalAdviser::default(),
            offering: series.name.clone(),
            nodes: series.nodes,
        }
    }

    fn decide(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> RentalDecision {
        let to_ms = |steps: u32| u64::from(steps) * STEP_MS;
        let now_ms = job.now as u64 * STEP_MS;
        let starting_ms = to_ms(setting.restart.saturating_sub(job.mode_age));
        let rental = RentalJob {
            work_ms: to_ms(job.work),
            slack_ms: Some(to_ms(job.slack.saturating_sub(setting.restart))),
            restart_ms: to_ms(setting.restart),
            reclaim_loss: ReclaimLoss::Work { lost_ms: 0 },
            nodes: self.nodes,
            state: match job.mode {
                RentalMode::Wait => RentalState::Waiting {
                    waited_ms: to_ms(job.mode_age),
                },
                RentalMode::Spot => RentalState::Placed {
                    candidate: SPOT,
                    starting_ms,
                },
                RentalMode::OnDemand => RentalState::Placed {
                    candidate: ON_DEMAND,
                    starting_ms,
                },
            },
        };
        let spot = RentalCandidate {
            kind: CandidateKind::Spot {
                offering: &self.offering,
            },
            price: setting.spot_price,
            speed: 1.0,
            available_at_ms: if job.is_refused { now_ms + STEP_MS } else { 0 },
        };
        let on_demand = RentalCandidate {
            kind: CandidateKind::OnDemand,
            price: 1.0,
            speed: 1.0,
            available_at_ms: 0,
        };
        self.adviser
            .decide(&self.model, &rental, &[spot, on_demand], now_ms)
    }
}

/// Learns as a master does: from one job after another, in a single pass through each first half.
pub(super) fn train(all_series: &[SpotSeries], setting: &SpotSetting) -> AvailabilityModel {
    let mut model = AvailabilityModel::default();
    for series in all_series {
        let mut policy = LearnedRental::new(model, series);
        let mut now = 0;
        while now + setting.deadline() < series.first_half().end {
            now = play(series, setting, now, &mut policy).end;
        }
        model = policy.model;
    }
    model
}

impl SpotPolicy for LearnedRental {
    fn choose(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> RentalMode {
        match self.decide(job, setting).choice {
            RentalChoice::Use(SPOT) => RentalMode::Spot,
            RentalChoice::Use(_) => RentalMode::OnDemand,
            RentalChoice::WaitFor(_) | RentalChoice::NoCandidate => RentalMode::Wait,
        }
    }

    fn wants_probe(&mut self, job: &ReplayedJob, setting: &SpotSetting) -> bool {
        self.decide(job, setting).probe.is_some()
    }

    fn observe(&mut self, event: CapacityEvent, now: usize) {
        self.model
            .observe(&self.offering, event, self.nodes, now as u64 * STEP_MS);
    }
}
