//! Draws the GPU faults of an episode in advance, from the same random streams as the full simulator.

use std::collections::BTreeSet;

use berth_world::workload_sim::{NodeFaultSchedule, SimSettings};

use crate::{DAY_S, seconds};

/// Faults continue for this long after the last submission.
const AFTERMATH_S: f64 = 7.0 * DAY_S;

#[derive(Clone, Copy, Debug)]
pub(crate) struct GpuEvent {
    pub(crate) at_s: f64,
    pub(crate) node: usize,
    pub(crate) gpu: usize,
    pub(crate) change: GpuChange,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum GpuChange {
    /// The GPU runs at this fraction of its speed from now on.
    Speed(f64),
    Failure,
    Repair,
}

/// Returns all events in order of time. Nodes are numbered without those that have no GPU.
pub(super) fn timeline(settings: &SimSettings, last_submit_s: f64) -> Vec<GpuEvent> {
    let mut events = Vec::new();
    let with_gpus = settings
        .cluster
        .all_nodes()
        .enumerate()
        .filter(|(_, spec)| !spec.gpus.is_empty());
    for (node, (index, spec)) in with_gpus.enumerate() {
        let rates = settings.faults.for_node(&spec.name);
        if !rates.has_any() {
            continue;
        }
        let mut schedule = NodeFaultSchedule::new(rates, settings.seed, index);
        let mut add_faults =
            |draw: fn(&mut NodeFaultSchedule) -> Option<(u64, u64)>, begin, end| {
                // A GPU's next fault is drawn when its previous one ends.
                let mut healthy: BTreeSet<(u64, usize)> =
                    (0..spec.gpus.len()).map(|gpu| (0, gpu)).collect();
                while let Some((since_ms, gpu)) = healthy.pop_first()
                    && let Some((in_ms, duration_ms)) = draw(&mut schedule)
                {
                    let begin_ms = since_ms.saturating_add(in_ms);
                    let end_ms = begin_ms.saturating_add(duration_ms);
                    if seconds(begin_ms) < last_submit_s + AFTERMATH_S {
                        events.extend([(begin_ms, begin), (end_ms, end)].map(|(at_ms, change)| {
                            GpuEvent {
                                at_s: seconds(at_ms),
                                node,
                                gpu,
                                change,
                            }
                        }));
                        healthy.insert((end_ms, gpu));
                    }
                }
            };
        let throttled = GpuChange::Speed(f64::from(rates.degraded_per_mille.max(1)) / 1000.0);
        add_faults(
            NodeFaultSchedule::next_slowdown,
            throttled,
            GpuChange::Speed(1.0),
        );
        add_faults(
            NodeFaultSchedule::next_gpu_failure,
            GpuChange::Failure,
            GpuChange::Repair,
        );
    }
    events.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
    events
}
