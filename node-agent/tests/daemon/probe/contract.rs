//! Contract tests that run against the fake NVML library, and against NVIDIA's if it is installed.

use std::collections::BTreeSet;

use berth_agent::gpu::protocol::ProbeMessage;
use berth_agent_core::telemetry::GpuIdentity;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_types::GpuCondition;

use super::harness::TestProbe;

fn for_each_library(test: impl Fn(TestProbe)) {
    let probes = [
        Some(TestProbe::fake(&NvmlScenario::healthy(2))),
        TestProbe::real(),
    ];
    probes.into_iter().flatten().for_each(test);
}

#[test]
fn every_gpu_is_reported_once_with_all_paths() {
    for_each_library(|mut probe| {
        let gpus = probe.wait_for("the driver", |line| match line {
            ProbeMessage::Driver(driver) => {
                assert!(driver.version.is_some() && driver.nvml_version.is_some());
                Some(driver.gpus)
            }
            _ => None,
        });
        assert!(gpus > 0, "there is a driver, and it lists nothing");
        let mut identities: Vec<GpuIdentity> = Vec::new();
        let mut connected = BTreeSet::new();
        let pairs = usize::from(gpus) * usize::from(gpus - 1) / 2;
        probe.wait_for("all GPUs and the ways between them", |line| {
            match line {
                ProbeMessage::Gpu(identity) => identities.push(identity.clone()),
                ProbeMessage::Paths { paths } => {
                    connected = paths.iter().map(|path| (path.a, path.b)).collect();
                }
                _ => {}
            }
            (identities.len() == usize::from(gpus) && connected.len() == pairs).then_some(())
        });
        let uuids: BTreeSet<&str> = identities.iter().map(|gpu| gpu.uuid.as_str()).collect();
        assert_eq!(
            uuids.len(),
            identities.len(),
            "each has its own: {identities:?}"
        );
        assert!(
            connected.iter().all(|(a, b)| a < b && *b < gpus),
            "{connected:?}"
        );
    });
}

#[test]
fn readings_are_self_consistent() {
    for_each_library(|mut probe| {
        let identity = probe.identity(0);
        assert!(identity.uuid.starts_with("GPU-"), "{identity:?}");
        assert!(!identity.name.is_empty());
        let reading = probe.reading(0, "a reading", |_| true);
        assert_eq!(reading.condition, GpuCondition::Answering);
        let memory = reading.memory.unwrap();
        assert_eq!(Some(memory.total_bytes), identity.mem_bytes);
        let sum = memory.used_bytes + memory.free_bytes + memory.reserved_bytes;
        assert_eq!(sum, memory.total_bytes);
        assert!(reading.processes.is_some());
        assert!(reading.temp_c.is_some_and(|t| (1..150).contains(&t)));
        assert!(reading.gpu_util_pct.is_none_or(|share| share <= 100));
        assert!(reading.sm_mhz <= identity.max_sm_mhz || identity.max_sm_mhz.is_none());
    });
}

#[test]
fn requested_reading_is_fresh_and_carries_request_id() {
    for_each_library(|mut probe| {
        let reading = probe.reading(0, "a reading", |_| true);
        probe.send("look 7");
        let reply = probe.wait_for("an answer", |line| match line {
            ProbeMessage::Reading {
                poll: poll_id,
                reading,
            } if *poll_id > 0 => Some((*poll_id, (**reading).clone())),
            _ => None,
        });
        assert_eq!(reply.0, 7);
        assert!(reply.1.at_ms >= reading.at_ms);
        assert!(reply.1.index != 0 || reply.1.energy_mj >= reading.energy_mj);
        probe.close_and_wait();
    });
}
