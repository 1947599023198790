//! `[[pools]]`: nodes that can come and go, and the programs that bring them and take them away.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_config::Section;
use berth_planner::policy::POOL_LABEL;
use berth_replica::PoolConfig;
use berth_types::{GpuInfo, NodeSpec};

use super::{Config, TIMES};

/// How long a provider's program may take, if nothing is said.
const TIMEOUT: Duration = Duration::from_secs(300);
/// How long a node takes to come, if nothing is said.
const BOOT: Duration = Duration::from_secs(180);
/// GPUs of a node at most.
const MOST_GPUS: u64 = 64;

/// A pool with its provider.
#[derive(Clone, Debug, PartialEq)]
pub struct PoolSettings {
    /// What the replica knows of it.
    pub config: PoolConfig,
    /// Brings a node.
    pub scale_up: PathBuf,
    /// Takes a node away.
    pub scale_down: PathBuf,
    /// Longest time of either.
    pub timeout: Duration,
}

pub(super) fn read(sections: Vec<Section<'_>>) -> Vec<PoolSettings> {
    let mut pools: Vec<PoolSettings> = Vec::new();
    for mut section in sections {
        let pool = read_pool(&mut section);
        if let Some(pool) = pool {
            if pools
                .iter()
                .any(|other| other.config.name == pool.config.name)
            {
                section.fault("name", "listed twice", "each pool has a name of its own");
            }
            pools.push(pool);
        }
    }
    pools
}

/// A pool whose size can change needs a policy that changes it, or no node of it would ever come.
pub(super) fn check_policy(config: &Config, top: &Section<'_>) {
    let policy = &config.policy;
    let mut pools = config.pools.iter().map(|pool| &pool.config);
    let elastic = pools.find(|pool| pool.min_nodes < pool.max_nodes);
    if let Some(pool) = elastic
        // Another one stands here in the place of one that is not known.
        && !top.is_faulty("policy")
        && !berth_baselines::sizes_pools(policy)
    {
        let (name, most) = (&pool.name, pool.max_nodes);
        let what = format!("`{policy}` never asks for nodes of pool `{name}`");
        let hint = format!(
            "write `autoscale+{policy}`, or `min_nodes = {most}` there to have all of them always"
        );
        top.fault("policy", what, hint);
    }
}

fn nodes(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn read_pool(section: &mut Section<'_>) -> Option<PoolSettings> {
    let name = section.required("name", "set it", Section::filled);
    let program = |section: &mut Section<'_>, key| {
        let path = section.required(key, "set it", Section::filled);
        let path = path.map(PathBuf::from);
        if path.as_ref().is_some_and(|path| !path.is_absolute()) {
            section.fault(
                key,
                "is not an absolute path",
                "such as /etc/berth/scale-up",
            );
        }
        path
    };
    let (scale_up, scale_down) = (program(section, "scale_up"), program(section, "scale_down"));
    let max_nodes = section.required("max_nodes", "set it", |section, key| {
        section.count(key, 1..=u64::MAX).map(nodes)
    });
    let min_nodes = section.count("min_nodes", 0..=u64::MAX).map_or(0, nodes);
    if max_nodes.is_some_and(|most| min_nodes > most) {
        section.fault(
            "min_nodes",
            "more than max_nodes",
            "lower it, or raise `max_nodes`",
        );
    }
    let boot = section.duration_within("boot_time", TIMES).unwrap_or(BOOT);
    let timeout = section.duration_within("timeout", TIMES).unwrap_or(TIMEOUT);
    let price_per_hour = section.number("price_per_hour", 0.0..=f64::MAX);
    let mut node = read_node(section);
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

/// A node as it will register, so that it is known before it comes whom it would serve.
fn read_node(section: &mut Section<'_>) -> NodeSpec {
    let gpus = section.count("gpus", 0..=MOST_GPUS).unwrap_or(0);
    let model = section.filled("gpu");
    let gpu_mem_bytes = section.bytes("gpu_memory").unwrap_or(0);
    let cpus = section.required("cpus", "set it", |section, key| {
        section.count(key, 0..=u64::MAX)
    });
    let mem_bytes = section.required("memory", "set it", Section::bytes);
    if gpus > 0 && model.is_none() {
        section.fault("gpu", "missing", "say which GPU, as `berth nodes` shows it");
    }
    let gpu = |number: u64| GpuInfo {
        uuid: number.to_string(),
        model: model.clone().unwrap_or_default(),
        mem_bytes: gpu_mem_bytes,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        millicpu: u32::try_from(cpus.unwrap_or(0).saturating_mul(1_000)).unwrap_or(u32::MAX),
        mem_bytes: mem_bytes.unwrap_or(0),
        gpus: (0..gpus).map(gpu).collect(),
        port_first: 20_000,
        port_count: 1_000,
        ..NodeSpec::default()
    }
}
