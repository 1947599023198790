//! The replicas of a simulated service. They start, serve and drain as under the real masters.

use berth_routing::{Micros, SECOND};
use berth_types::JobId;
use berth_types::gateway::ReplicaEndpoint;

use crate::server::{InferenceEngine, PromptTokens};

/// Minimum time for which a stopping replica keeps its GPUs.
const MIN_DRAIN: Micros = SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaPhase {
    Starting { until: Micros },
    Ready,
    Draining { since: Micros },
}

#[derive(Debug)]
pub(crate) struct ServingReplica {
    pub(crate) id: JobId,
    phase: ReplicaPhase,
    pub(crate) engine: InferenceEngine,
    /// Time of the engine's next event; `Micros::MAX` while it is idle.
    pub(crate) due: Micros,
}

#[derive(Debug, Default)]
pub(crate) struct ReplicaFleet {
    /// Oldest first, and so sorted by id.
    pub(crate) replicas: Vec<ServingReplica>,
    /// Number of replicas that are starting or ready.
    pub(crate) desired: u32,
    /// Number of replicas ever started, which is also the newest one's id.
    pub(crate) started: u64,
    /// The prompt tokens of the replicas that have ended.
    ended_tokens: PromptTokens,
}

impl ReplicaFleet {
    /// New replicas are ready at `ready_at`. The newest are stopped first.
    pub(crate) fn resize(&mut self, now: Micros, desired: u32, ready_at: Micros) {
        for _ in self.desired..desired {
            self.started += 1;
            self.replicas.push(ServingReplica {
                id: JobId(self.started),
                phase: ReplicaPhase::Starting { until: ready_at },
                engine: InferenceEngine::default(),
                due: Micros::MAX,
            });
        }
        let live = self
            .replicas
            .iter_mut()
            .filter(|replica| !matches!(replica.phase, ReplicaPhase::Draining { .. }));
        for replica in live.skip(desired as usize) {
            replica.phase = ReplicaPhase::Draining { since: now };
        }
        self.desired = desired;
    }

    /// Marks started replicas as ready, and removes drained ones.
    pub(crate) fn advance(&mut self, now: Micros) {
        self.replicas.retain_mut(|replica| match replica.phase {
            ReplicaPhase::Starting { until } if until <= now => {
                replica.phase = ReplicaPhase::Ready;
                true
            }
            ReplicaPhase::Draining { since }
                if now >= since + MIN_DRAIN && replica.engine.requests() == 0 =>
            {
                self.ended_tokens.merge(replica.engine.tokens);
                false
            }
            _ => true,
        });
    }

    pub(crate) fn ready(&self) -> impl Iterator<Item = &ServingReplica> + Clone {
        self.replicas
            .iter()
            .filter(|replica| replica.phase == ReplicaPhase::Ready)
    }

    pub(crate) fn endpoints(&self) -> Vec<ReplicaEndpoint> {
        let endpoint = |replica: &ServingReplica| ReplicaEndpoint {
            job: replica.id,
            ..ReplicaEndpoint::default()
        };
        self.ready().map(endpoint).collect()
    }

    /// The share of all prompt tokens that came from a cache.
    pub(crate) fn cache_hit_rate(&self) -> f64 {
        let mut total = self.ended_tokens;
        for replica in &self.replicas {
            total.merge(replica.engine.tokens);
        }
        total.requested.saturating_sub(total.computed) as f64 / total.requested.max(1) as f64
    }
}
