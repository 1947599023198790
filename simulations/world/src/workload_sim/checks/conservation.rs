//! Checks that allocated GPU time exactly equals the sum of the ledger's classes.
//!
//! The two totals are independent: this one integrates the nodes' GPU allocation over time, while the ledger comes from
//! the jobs' behaviours.

use berth_state::State;

use super::{EngineSnapshot, InvariantResult};

#[derive(Debug, Default)]
pub(super) struct GpuTimeChecker {
    now_ms: u64,
    /// The allocation since `now_ms`.
    milligpu: u64,
    /// The allocation integrated up to `now_ms`.
    milligpu_ms: u128,
}

impl GpuTimeChecker {
    pub(super) fn on_time(&mut self, now_ms: u64) {
        self.milligpu_ms += u128::from(self.milligpu) * u128::from(now_ms - self.now_ms);
        self.now_ms = now_ms;
    }

    /// Compares the two totals, and records the allocation that holds until the next instant.
    pub(super) fn check(&mut self, engine: &EngineSnapshot<'_>) -> InvariantResult {
        self.milligpu = allocated_milligpu(engine.state);
        let running: u128 = engine
            .running
            .iter()
            .map(|&(since_ms, milligpu)| {
                u128::from(milligpu) * u128::from(self.now_ms.saturating_sub(since_ms))
            })
            .sum();
        let accounted = u128::from(engine.ledger.total()) + running;
        if accounted == self.milligpu_ms {
            return Ok(());
        }
        Err(format!(
            "CONSERVATION: {} milli-GPU-ms were in use, but jobs account for {accounted} ({:?}, and {running} still open)",
            self.milligpu_ms, engine.ledger
        ))
    }
}

fn allocated_milligpu(state: &State) -> u64 {
    let gpus = state.nodes.values().flat_map(|node| &node.gpus);
    gpus.map(|gpu| u64::from(gpu.milligpu)).sum()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::{GpuUse, Node};
    use berth_types::{GoodputLedger, NodeId, NodeSpec, TimeClass};

    use super::*;

    fn productive(milligpu_ms: u64) -> GoodputLedger {
        GoodputLedger::from([(TimeClass::Productive, milligpu_ms)])
    }

    /// Allocates 600 thousandths of a GPU from time 10 to 20, and 200 from 20 to 25. Then checks that against `ledger`
    /// and the `running` attempts, each given as `(start, thousandths)`. The true total is 6,000 + 1,000.
    fn check_scenario(ledger: GoodputLedger, running: &[(u64, u64)]) -> InvariantResult {
        let mut state = State::new();
        let mut node = Node::new(NodeId(1), Arc::new(NodeSpec::default()), 1, 0);
        let mut checker = GpuTimeChecker::default();
        let mut observe = |now_ms, milligpu, ledger, running: &[(u64, u64)]| {
            checker.on_time(now_ms);
            node.gpus = vec![GpuUse {
                milligpu,
                // A reservation must not count as use.
                reserved: 500,
                ..GpuUse::default()
            }];
            state.nodes.insert(node.id, Arc::new(node.clone()));
            checker.check(&EngineSnapshot {
                state: &state,
                arrived: 0,
                finished: 0,
                ledger,
                running: running.to_vec(),
            })
        };
        observe(10, 600, GoodputLedger::default(), &[])?;
        observe(20, 200, productive(6_000), &[])?;
        observe(25, 0, ledger, running)
    }

    #[test]
    fn totals_agree_regardless_of_time_class() {
        let spread = GoodputLedger::from([
            (TimeClass::Productive, 5_000),
            (TimeClass::Startup, 700),
            (TimeClass::Rework, 200),
            (TimeClass::Checkpoint, 50),
            (TimeClass::Idle, 50),
        ]);
        assert_eq!(check_scenario(spread, &[(20, 200)]), Ok(()));
    }

    #[test]
    fn off_by_one_gpu_time_is_detected() {
        for useful in [6_999, 7_001] {
            let result = check_scenario(productive(useful), &[]);
            assert!(result.unwrap_err().starts_with("CONSERVATION"));
        }
        // A running attempt whose start is recorded 1 ms late accounts for only 4 * 200.
        let late = check_scenario(productive(6_000), &[(21, 200)]);
        assert!(late.unwrap_err().contains("800 still open"));
    }
}
