//! The cluster's GPUs: asked for once for all viewers, each of whom gets what has changed for them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_client::overview_cache::Tiles;
use serde::Serialize;
use tokio::sync::{MappedMutexGuard, MutexGuard};

use super::Page;
use super::reply::{Asked, Packed, Refusal};
use crate::show::time::now_ms;

const GOOD_FOR: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct Fresh {
    tiles: Tiles,
    /// Of the last try. Who has waited for one that failed does not wait for another.
    tried: Option<(Instant, Result<(), Refusal>)>,
}

pub(super) async fn fresh(page: &Page) -> Result<MappedMutexGuard<'_, Tiles>, Refusal> {
    let mut own = page.tiles.lock().await;
    if own
        .tried
        .as_ref()
        .is_none_or(|(at, _)| at.elapsed() >= GOOD_FOR)
    {
        // So a browser that knows the serials of an earlier server gets everything.
        if own.tiles.serial == 0 {
            own.tiles.serial = now_ms();
        }
        let done = own.tiles.refresh(&page.client).await;
        own.tried = Some((Instant::now(), done.map_err(Refusal::from)));
    }
    own.tried.iter().try_for_each(|(_, done)| done.clone())?;
    Ok(MutexGuard::map(own, |own| &mut own.tiles))
}

/// Jobs, share, use, memory, temperature, fault.
type Gpu<'t> = (
    &'t [u64],
    u32,
    Option<u32>,
    Option<u32>,
    Option<u32>,
    &'t str,
);
/// Id, name, model, whether it is pretended, state, reason, GPUs.
type Node<'t> = (u32, &'t str, &'t str, bool, &'t str, &'t str, Vec<Gpu<'t>>);

/// In lists without keys, since there may be 80,000.
#[derive(Serialize)]
struct Changes<'t> {
    serial: u64,
    /// That there are in all.
    count: usize,
    nodes: Vec<Node<'t>>,
    jobs: BTreeMap<u64, [&'t str; 3]>,
    waiting: u64,
    running: u64,
    time_ms: u64,
    alarm: &'t str,
}

pub(super) async fn answer(page: &Page, asked: &Asked) -> Result<Packed, Refusal> {
    let (since, tiles) = (
        asked.number::<u64>("since")?.unwrap_or(0),
        fresh(page).await?,
    );
    let changed = || {
        tiles
            .nodes
            .values()
            .filter(|(serial, _)| *serial > since)
            .map(|(_, node)| node)
    };
    let nodes = changed().map(|node| {
        let gpus = node.gpus.iter();
        let gpus = gpus.map(|gpu| {
            (
                &gpu.jobs[..],
                gpu.milligpu,
                gpu.util_pct,
                gpu.mem_pct,
                gpu.temp_c,
                &*gpu.fault,
            )
        });
        (
            node.id,
            &*node.name,
            &*node.model,
            node.simulated,
            &*node.state,
            &*node.reason,
            gpus.collect(),
        )
    });
    let held = changed()
        .flat_map(|node| &node.gpus)
        .flat_map(|gpu| &gpu.jobs);
    let jobs = held.filter_map(|id| {
        tiles
            .jobs
            .get(id)
            .map(|job| (*id, [&*job.name, &job.user, &job.queue]))
    });
    let changes = Changes {
        serial: tiles.serial,
        count: tiles.nodes.len(),
        nodes: nodes.collect(),
        jobs: jobs.collect(),
        waiting: tiles.last.waiting,
        running: tiles.last.running,
        time_ms: tiles.last.time_ms,
        alarm: &tiles.last.alarm,
    };
    Ok(Packed::json(
        serde_json::to_string(&changes).unwrap_or_default(),
    ))
}
