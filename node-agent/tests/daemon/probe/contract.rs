//! What holds on every library: on the one with scenarios, and on NVIDIA's own where the machine has it.

use std::collections::BTreeSet;

use berth_agent::gpu::protocol::Line;
use berth_agent_core::telemetry::GpuIdentity;
use berth_fake_nvml::scenario::Scenario;
use berth_types::GpuCondition;

use super::harness::Probe;

fn everywhere(test: impl Fn(Probe)) {
    let libraries = [Some(Probe::fake(&Scenario::healthy(2))), Probe::real()];
    libraries.into_iter().flatten().for_each(test);
}

#[test]
fn each_gpu_is_told_once_with_its_way_to_each_other() {
    everywhere(|mut probe| {
        let gpus = probe.until("the driver", |line| match line {
            Line::Driver(driver) => {
                assert!(driver.version.is_some() && driver.nvml_version.is_some());
                Some(driver.gpus)
            }
            _ => None,
        });
        assert!(gpus > 0, "there is a driver, and it lists nothing");
        let mut found: Vec<GpuIdentity> = Vec::new();
        let mut ways = BTreeSet::new();
        let pairs = usize::from(gpus) * usize::from(gpus - 1) / 2;
        probe.until("all GPUs and the ways between them", |line| {
            match line {
                Line::Gpu(identity) => found.push(identity.clone()),
                Line::Paths { paths } => {
                    ways = paths.iter().map(|path| (path.a, path.b)).collect();
                }
                _ => {}
            }
            (found.len() == usize::from(gpus) && ways.len() == pairs).then_some(())
        });
        let names: BTreeSet<&str> = found.iter().map(|gpu| gpu.uuid.as_str()).collect();
        assert_eq!(names.len(), found.len(), "each has its own: {found:?}");
        assert!(ways.iter().all(|(a, b)| a < b && *b < gpus), "{ways:?}");
    });
}

#[test]
fn what_is_read_holds_together() {
    everywhere(|mut probe| {
        let identity = probe.identity(0);
        assert!(identity.uuid.starts_with("GPU-"), "{identity:?}");
        assert!(!identity.name.is_empty());
        let reading = probe.reading(0, "a reading", |_| true);
        assert_eq!(reading.condition, GpuCondition::Answering);
        let memory = reading.memory.unwrap();
        assert_eq!(Some(memory.total_bytes), identity.mem_bytes);
        let parts = memory.used_bytes + memory.free_bytes + memory.reserved_bytes;
        assert_eq!(parts, memory.total_bytes);
        assert!(reading.processes.is_some());
        assert!(reading.temp_c.is_some_and(|t| (1..150).contains(&t)));
        assert!(reading.gpu_util_pct.is_none_or(|share| share <= 100));
        assert!(reading.sm_mhz <= identity.max_sm_mhz || identity.max_sm_mhz.is_none());
    });
}

#[test]
fn readings_that_are_asked_for_carry_the_number_and_come_later() {
    everywhere(|mut probe| {
        let reading = probe.reading(0, "a reading", |_| true);
        probe.say("look 7");
        let look = probe.until("an answer", |line| match line {
            Line::Reading { look, reading } if *look > 0 => Some((*look, (**reading).clone())),
            _ => None,
        });
        assert_eq!(look.0, 7);
        assert!(look.1.at_ms >= reading.at_ms);
        assert!(look.1.index != 0 || look.1.energy_mj >= reading.energy_mj);
        probe.hang_up();
    });
}
