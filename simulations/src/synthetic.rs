//! Building blocks for synthetic clusters and workloads: GPUs, worker groups and random numbers.

use berth_types::{GpuInfo, GroupSpec, WorkerResources};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

/// The GPUs of one node, all connected by NVLink.
pub(crate) fn node_gpus(count: u16, uuid_prefix: &str, model: &str, mem_gib: u64) -> Vec<GpuInfo> {
    let gpu = |index: u16| GpuInfo {
        uuid: format!("{uuid_prefix}{index}"),
        model: model.to_owned(),
        mem_bytes: mem_gib << 30,
        nvlink_group: 0,
        numa: 0,
    };
    (0..count).map(gpu).collect()
}

/// A gang of a fixed size, in which each worker asks for `milligpu` and nothing else.
pub(crate) fn worker_group(command: &str, workers: u32, milligpu: u32) -> GroupSpec {
    GroupSpec {
        command: vec![command.to_owned()],
        min_workers: workers,
        max_workers: workers,
        resources: WorkerResources {
            milligpu,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    }
}

/// Draws from [0, 1). The top 53 bits fill an `f64`'s mantissa.
pub(crate) fn uniform(rng: &mut ChaCha8Rng) -> f64 {
    (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64
}
