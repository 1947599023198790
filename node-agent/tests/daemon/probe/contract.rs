//! Contract tests that run against the fake NVML library, and against NVIDIA's if it is installed.

use std::collections::BTreeSet;

use berth_agent::gpu::protocol::ProbeMessage;
use berth_agent_core::telemetry::GpuIdentity;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_types::GpuCondition;

use super::harness::TestProbe;

fn for_each_library(test: impl Fn(TestProbe)) {
    test(TestProbe::fake(&NvmlScenario::healthy(2)));
    if let Some(probe) = TestProbe::real() {
        test(probe);
    }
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
        assert!(gpus > 0, "the driver lists no GPU");

        let mut identities: Vec<GpuIdentity> = Vec::new();
        let mut connected = BTreeSet::new();
        let pairs = usize::from(gpus) * usize::from(gpus - 1) / 2;
        probe.wait_for("all GPUs and the paths between them", |line| {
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
        assert_eq!(uuids.len(), identities.len(), "duplicates: {identities:?}");
        assert!(
            connected.iter().all(|(a, b)| a < b && *b < gpus),
            "{connected:?}"
        );
    });
}

#[test]
fn readings_are_self_consistent() {
    for_each_library(|mut probe| {
        let identity = probe.wait_for_identity(0);
        assert!(identity.uuid.starts_with("GPU-"), "{identity:?}");
        assert!(!identity.name.is_empty());
        let reading = probe.next_reading(0);
        assert_eq!(reading.condition, GpuCondition::Answering);
        let memory = reading.memory.unwrap();
        assert_eq!(Some(memory.total_bytes), identity.mem_bytes);
        let sum = memory.used_bytes + memory.free_bytes + memory.reserved_bytes;
        assert_eq!(sum, memory.total_bytes);
        assert!(reading.processes.is_some());
        assert!(reading.temp_c.is_some_and(|t| (1..150).contains(&t)));
        assert!(reading.gpu_util_pct.is_none_or(|share| share <= 100));
        if let (Some(mhz), Some(max_mhz)) = (reading.sm_mhz, identity.max_sm_mhz) {
            assert!(mhz <= max_mhz);
        }
    });
}

#[test]
fn requested_reading_is_fresh_and_carries_request_id() {
    for_each_library(|mut probe| {
        let earlier = probe.next_reading(0);
        // Requests readings with the ID 7. Periodic readings before the request have the ID 0.
        probe.send("look 7");
        let (request_id, fresh) = probe.wait_for("an answer", |line| match line {
            ProbeMessage::Reading { poll, reading } if *poll > 0 => {
                Some((*poll, (**reading).clone()))
            }
            _ => None,
        });
        assert_eq!(request_id, 7);
        assert!(fresh.at_ms >= earlier.at_ms);
        // Any GPU may answer first, and only the same one has a comparable counter.
        if fresh.index == 0 {
            assert!(fresh.energy_mj >= earlier.energy_mj);
        }
        probe.close_and_wait();
    });
}
