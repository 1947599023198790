//! The `[[pools]]` tables: elastic node pools, and the provider programs that launch and terminate their nodes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_config::ConfigSection;
use berth_planner::policy::POOL_LABEL;
use berth_replica::PoolConfig;
use berth_types::NodeSpec;
use berth_types::pool::InstanceShape;

use super::DURATION_RANGE;

const DEFAULT_PROVIDER_TIMEOUT: Duration = Duration::from_secs(300);
const DEFAULT_BOOT_TIME: Duration = Duration::from_secs(180);
const MAX_GPUS_PER_NODE: u64 = 64;

/// A pool with its provider.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolSettings {
    /// The settings that are passed to the replica.
    pub config: PoolConfig,
    /// Program that launches a node.
    pub scale_up: PathBuf,
    /// Program that terminates a node.
    pub scale_down: PathBuf,
    /// Time limit for `scale_up` and `scale_down`.
    pub timeout: Duration,
}

pub(super) fn read(sections: Vec<ConfigSection<'_>>) -> Vec<PoolSettings> {
    let mut pools: Vec<PoolSettings> = Vec::new();
    for mut section in sections {
        let Some(pool) = read_pool(&mut section) else {
            continue;
        };
        let name = &pool.config.name;
        if pools.iter().any(|other| other.config.name == *name) {
            section.add_error("name", "listed twice", "each pool has a name of its own");
        }
        pools.push(pool);
    }
    pools
}

fn node_count(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub(super) fn read_timeout(section: &mut ConfigSection<'_>) -> Duration {
    section
        .duration_within("timeout", DURATION_RANGE)
        .unwrap_or(DEFAULT_PROVIDER_TIMEOUT)
}

pub(super) fn read_program(section: &mut ConfigSection<'_>, key: &'static str) -> Option<PathBuf> {
    let path = PathBuf::from(section.required(key, "set it", ConfigSection::non_empty_text)?);
    if !path.is_absolute() {
        let hint = "such as /etc/berth/provider";
        section.add_error(key, "is not an absolute path", hint);
    }
    Some(path)
}

fn read_pool(section: &mut ConfigSection<'_>) -> Option<PoolSettings> {
    let name = section.required("name", "set it", ConfigSection::non_empty_text);
    let scale_up = read_program(section, "scale_up");
    let scale_down = read_program(section, "scale_down");
    let max_nodes = section.required("max_nodes", "set it", |section, key| {
        section.count(key, 1..=u64::MAX).map(node_count)
    });
    let min_nodes = section
        .count("min_nodes", 0..=u64::MAX)
        .map_or(0, node_count);
    if max_nodes.is_some_and(|max| min_nodes > max) {
        let hint = "lower it, or raise `max_nodes`";
        section.add_error("min_nodes", "more than max_nodes", hint);
    }
    let boot = section
        .duration_within("boot_time", DURATION_RANGE)
        .unwrap_or(DEFAULT_BOOT_TIME);
    let timeout = read_timeout(section);
    let price_per_hour = section.number("price_per_hour", 0.0..=f64::MAX);
    let mut node = read_node_template(section);

    // Early returns come last, since a key that was not read would be reported as unknown.
    let name = name?;
    node.labels.insert(POOL_LABEL.to_owned(), name.clone());
    Some(PoolSettings {
        config: PoolConfig {
            name,
            node: Arc::new(node),
            min_nodes,
            max_nodes: max_nodes?,
            boot_ms: super::ms(boot),
            price_per_hour: price_per_hour.unwrap_or(1.0),
        },
        scale_up: scale_up?,
        scale_down: scale_down?,
        timeout,
    })
}

/// Reads the spec with which the pool's nodes will register, so that jobs can be matched to a node before it exists.
fn read_node_template(section: &mut ConfigSection<'_>) -> NodeSpec {
    let gpus = section.count("gpus", 0..=MAX_GPUS_PER_NODE).unwrap_or(0);
    let model = section.non_empty_text("gpu");
    let gpu_mem_bytes = section.bytes("gpu_memory").unwrap_or(0);
    let cpus = section.required("cpus", "set it", |section, key| {
        section.count(key, 0..=u64::MAX)
    });
    let mem_bytes = section.required("memory", "set it", ConfigSection::bytes);
    if gpus > 0 && model.is_none() {
        section.add_error("gpu", "missing", "say which GPU, as `berth nodes` shows it");
    }
    let shape = InstanceShape {
        gpus: u32::try_from(gpus).unwrap_or(u32::MAX),
        gpu_model: model.unwrap_or_default(),
        gpu_mem_bytes,
        millicpu: u32::try_from(cpus.unwrap_or(0).saturating_mul(1_000)).unwrap_or(u32::MAX),
        mem_bytes: mem_bytes.unwrap_or(0),
    };
    shape.node_template()
}
