//! A node's tiles in the overview: the jobs, readings and health of each GPU.

use std::collections::BTreeMap;

use berth_api::views::{GpuTile, JobName, NodeTiles};
use berth_state::{Node, State, health, query};
use berth_types::{GpuDigest, HealthStage, JobId, MILLI, NodeState};

use super::allocations::name_of;

fn apply_reading(tile: &mut GpuTile, digest: &GpuDigest) {
    let to_u32 = |value: u64| u32::try_from(value).ok();
    let memory = digest.mem_used_bytes.zip(digest.mem_total_bytes);
    tile.util_pct = digest.util_pct.and_then(to_u32);
    tile.temp_c = digest.temp_c.and_then(to_u32);
    tile.mem_pct =
        memory.and_then(|(used, total)| to_u32(used.saturating_mul(100).checked_div(total)?));
}

/// Builds a node's tiles, and adds the jobs on them to `names`.
pub(super) fn node_tiles(
    state: &State,
    node: &Node,
    readings: &[GpuDigest],
    names: &mut BTreeMap<JobId, JobName>,
) -> NodeTiles {
    let mut gpus: Vec<_> = node
        .gpus
        .iter()
        .map(|gpu| GpuTile {
            milligpu: gpu.milligpu.min(MILLI),
            ..GpuTile::default()
        })
        .collect();
    for job in node.jobs.keys().filter_map(|id| state.job(*id)) {
        // Speculative copies of slow tasks occupy GPUs too.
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
        if let Some(tile) = gpus.get_mut(usize::from(digest.gpu)) {
            apply_reading(tile, digest);
        }
    }
    for view in health::views(state, node.id, state.time_ms) {
        if view.stage != HealthStage::Healthy
            && let Some(gpu) = view.gpu
            && let Some(tile) = gpus.get_mut(usize::from(gpu))
        {
            tile.fault = view.stage.as_str().to_owned();
        }
    }

    let label = match node.state() {
        NodeState::Ready if node.quarantined => "quarantined",
        NodeState::Ready => "ready",
        NodeState::Draining => "draining",
        NodeState::Lost if state.is_terminated(node) => "terminated",
        NodeState::Lost => "lost",
    };
    let model = node.spec.gpus.first().map(|gpu| gpu.model.clone());
    let assume_connected = true;
    NodeTiles {
        id: node.id,
        name: node.spec.name.clone(),
        model: model.unwrap_or_default(),
        simulated: node.spec.simulated_gpus,
        state: label.to_owned(),
        reason: query::node_reason(state, node, assume_connected),
        gpus,
    }
}
