//! A node's tiles in the overview: the jobs, readings and health of each GPU.

use std::collections::BTreeMap;

use berth_api::views::{GpuTile, JobName, NodeTiles};
use berth_state::{Node, State};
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
        gpus.get_mut(usize::from(digest.gpu))
            .into_iter()
            .for_each(|tile| apply_reading(tile, digest));
    }
    let health = berth_state::health::views(state, node.id, state.time_ms);
    for unhealthy in health
        .iter()
        .filter(|view| view.stage != HealthStage::Healthy)
    {
        if let Some(tile) = unhealthy.gpu.and_then(|gpu| gpus.get_mut(usize::from(gpu))) {
            tile.fault = unhealthy.stage.as_str().to_owned();
        }
    }
    let label = match node.state() {
        NodeState::Ready if node.quarantined => "quarantined",
        NodeState::Ready => "ready",
        NodeState::Draining => "draining",
        NodeState::Lost => "lost",
    };
    NodeTiles {
        id: node.id,
        name: node.spec.name.clone(),
        model: node
            .spec
            .gpus
            .first()
            .map_or_else(String::new, |gpu| gpu.model.clone()),
        simulated: node.spec.simulated_gpus,
        state: label.to_owned(),
        reason: berth_state::query::node_reason(state, node, true),
        gpus,
    }
}
