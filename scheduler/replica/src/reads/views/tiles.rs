//! A node in short: for each GPU who holds it, and how it does.

use std::collections::BTreeMap;

use berth_api::views::{GpuTile, JobName, NodeTiles};
use berth_state::{Node, State};
use berth_types::{GpuDigest, HealthStage, JobId, MILLI, NodeState};

use super::allocations::name_of;

fn read(tile: &mut GpuTile, digest: &GpuDigest) {
    let small = |value: u64| u32::try_from(value).ok();
    let memory = digest.mem_used_bytes.zip(digest.mem_total_bytes);
    tile.util_pct = digest.util_pct.and_then(small);
    tile.temp_c = digest.temp_c.and_then(small);
    tile.mem_pct = memory.and_then(|(used, all)| small(used.saturating_mul(100).checked_div(all)?));
}

/// Adds the jobs that it names to `names`.
pub(super) fn node_tiles(
    state: &State,
    node: &Node,
    readings: &[GpuDigest],
    names: &mut BTreeMap<JobId, JobName>,
) -> NodeTiles {
    let mut gpus = Vec::from_iter(node.gpus.iter().map(|gpu| GpuTile {
        milligpu: gpu.milligpu.min(MILLI),
        ..GpuTile::default()
    }));
    for job in node.jobs.keys().filter_map(|id| state.job(*id)) {
        let copies = state.speculations_of(job.id).map(|(_, copy)| &copy.task);
        let tasks = state.tasks_on(job, node.id);
        let tasks = tasks.chain(copies.filter(|task| task.placement.node == node.id));
        for share in tasks.flat_map(|task| &task.placement.gpus) {
            if let Some(tile) = gpus.get_mut(usize::from(share.gpu))
                && !tile.jobs.contains(&job.id)
            {
                tile.jobs.push(job.id);
                names.entry(job.id).or_insert_with(|| name_of(job));
            }
        }
    }
    for digest in readings {
        (gpus.get_mut(usize::from(digest.gpu)).into_iter()).for_each(|tile| read(tile, digest));
    }
    let health = berth_state::health::views(state, node.id, state.time_ms);
    for unwell in health
        .iter()
        .filter(|one| one.stage != HealthStage::Healthy)
    {
        if let Some(tile) = unwell.gpu.and_then(|gpu| gpus.get_mut(usize::from(gpu))) {
            tile.fault = unwell.stage.as_str().to_owned();
        }
    }
    let word = match node.state() {
        NodeState::Ready if node.resting => "quarantined",
        NodeState::Ready => "ready",
        NodeState::Draining => "draining",
        NodeState::Lost => "lost",
    };
    NodeTiles {
        id: node.id,
        name: node.spec.name.clone(),
        model: (node.spec.gpus.first()).map_or_else(String::new, |gpu| gpu.model.clone()),
        simulated: node.spec.simulated_gpus,
        state: word.to_owned(),
        reason: berth_state::query::node_reason(state, node, true),
        gpus,
    }
}
