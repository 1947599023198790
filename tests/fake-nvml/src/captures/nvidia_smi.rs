//! Converts `nvidia-smi -q` output to NVML readings. Each path has alternatives for the XML and text formats.

use super::tree::SmiEntry;
use super::{GPU_NUMA_NODE, constant_curves};
use crate::scenario::{FakeGpu, FakeMigDevice, FakeProcess, NvmlScenario};

const MIB: f64 = 1_048_576.0;

/// Reading name, conversion factor to NVML's unit, and paths.
#[rustfmt::skip]
const NUMERIC_READINGS: &[(&str, f64, &str)] = &[
    ("gpu_util", 1.0, "utilization/gpu_util|Utilization/GPU|Utilization/Gpu"),
    ("mem_util", 1.0, "utilization/memory_util|Utilization/Memory"),
    ("encoder_util", 1.0, "utilization/encoder_util|Utilization/Encoder"),
    ("decoder_util", 1.0, "utilization/decoder_util|Utilization/Decoder"),
    ("mem_used", MIB, "fb_memory_usage/used|FB Memory Usage/Used"),
    ("mem_reserved", MIB, "fb_memory_usage/reserved|FB Memory Usage/Reserved"),
    ("temp_c", 1.0, "temperature/gpu_temp|Temperature/GPU Current Temp"),
    ("mem_temp_c", 1.0, "temperature/memory_temp|Temperature/Memory Current Temp"),
    ("slowdown_temp_c", 1.0, "temperature/gpu_temp_slow_threshold|Temperature/GPU Slowdown Temp"),
    ("shutdown_temp_c", 1.0, "temperature/gpu_temp_max_threshold|Temperature/GPU Shutdown Temp"),
    ("power_mw", 1e3, "gpu_power_readings/average_power_draw|gpu_power_readings/instant_power_draw|gpu_power_readings/power_draw|power_readings/power_draw|GPU Power Readings/Average Power Draw|GPU Power Readings/Power Draw|Power Readings/Power Draw"),
    ("power_limit_mw", 1e3, "gpu_power_readings/current_power_limit|power_readings/enforced_power_limit|GPU Power Readings/Current Power Limit|Power Readings/Enforced Power Limit"),
    ("graphics_mhz", 1.0, "clocks/graphics_clock|Clocks/Graphics"),
    ("sm_mhz", 1.0, "clocks/sm_clock|Clocks/SM"),
    ("mem_mhz", 1.0, "clocks/mem_clock|Clocks/Memory"),
    ("max_sm_mhz", 1.0, "max_clocks/sm_clock|Max Clocks/SM"),
    ("pstate", 1.0, "performance_state|Performance State"),
    ("rows_corrected", 1.0, "remapped_rows/remapped_row_corr|Remapped Rows/Correctable Error"),
    ("rows_uncorrected", 1.0, "remapped_rows/remapped_row_unc|Remapped Rows/Uncorrectable Error"),
    ("pcie_gen", 1.0, "pci/pci_gpu_link_info/pcie_gen/current_link_gen|PCI/GPU Link Info/PCIe Generation/Current"),
    ("pcie_max_gen", 1.0, "pci/pci_gpu_link_info/pcie_gen/max_link_gen|PCI/GPU Link Info/PCIe Generation/Max"),
    ("pcie_width", 1.0, "pci/pci_gpu_link_info/link_widths/current_link_width|PCI/GPU Link Info/Link Width/Current"),
    ("pcie_max_width", 1.0, "pci/pci_gpu_link_info/link_widths/max_link_width|PCI/GPU Link Info/Link Width/Max"),
    ("pcie_tx_kbs", 1.0, "pci/tx_util|PCI/Tx Throughput"),
    ("pcie_rx_kbs", 1.0, "pci/rx_util|PCI/Rx Throughput"),
    ("pcie_replays", 1.0, "pci/replay_counter|PCI/Replays Since Reset"),
];

/// Reading name, labels in the order of NVML's enum values, and paths.
#[rustfmt::skip]
const ENUM_READINGS: &[(&str, &[&str], &str)] = &[
    ("rows_pending", &["No", "Yes"], "remapped_rows/remapped_row_pending|Remapped Rows/Pending"),
    ("rows_failed", &["No", "Yes"], "remapped_rows/remapped_row_failure|Remapped Rows/Remapping Failure Occurred"),
    ("mig_mode", &["Disabled", "Enabled"], "mig_mode/current_mig|MIG Mode/Current"),
    ("compute_mode", &["Default", "Exclusive_Thread", "Prohibited", "Exclusive_Process"], "compute_mode|Compute Mode"),
    ("fabric_state", &["Not Supported", "Not Started", "In Progress", "Completed"], "fabric/state|Fabric/State"),
    ("recovery_action", &["None", "Reset", "Reboot", "Drain P2P", "Drain and Reset"], "gpu_recovery_action|GPU Recovery Action"),
];

/// Name suffixes of the clock throttle reasons, in the order of NVML's bits.
const THROTTLE_REASONS: [&str; 8] = [
    "idle",
    "applications_clocks_setting",
    "sw_power_cap",
    "hw_slowdown",
    "sync_boost",
    "sw_thermal_slowdown",
    "hw_thermal_slowdown",
    "hw_power_brake_slowdown",
];

/// `full_text` may include the output of `nvidia-smi -L`, the only source of MIG profile names.
pub(super) fn parse_scenario(log: &SmiEntry, full_text: &str) -> Result<NvmlScenario, String> {
    if log.find_all("gpu").is_empty() {
        return Err("the capture lists no GPU".into());
    }
    let version = log.text("driver_version|Driver Version");
    let mig_lines = full_text
        .lines()
        .filter(|line| line.contains("(UUID: MIG-"));
    let mut profiles = mig_lines.filter_map(|line| line.split_whitespace().nth(1));
    let gpus = log.find_all("gpu").into_iter();
    Ok(NvmlScenario {
        driver_version: version.unwrap_or_default().into(),
        gpu: gpus.map(|entry| parse_gpu(entry, &mut profiles)).collect(),
        ..NvmlScenario::bare(0)
    })
}

/// `profiles` yields the MIG profile names of all GPUs in order, and each instance consumes one.
fn parse_gpu<'a>(entry: &SmiEntry, profiles: &mut impl Iterator<Item = &'a str>) -> FakeGpu {
    let numbers = NUMERIC_READINGS.iter().map(|(name, factor, paths)| {
        let number = entry.number(paths).map(|number| number * factor);
        (*name, number)
    });
    let enums = ENUM_READINGS.iter().map(|(name, labels, paths)| {
        let text = entry.text(paths);
        let number = labels.iter().position(|label| Some(*label) == text);
        (*name, number.map(|number| number as f64))
    });
    // With ATS, a GPU shares the host's address space, and its memory is a NUMA node.
    let is_coherent = entry.text("addressing_mode|Addressing Mode") == Some("ATS");
    let others = [
        ("fabric_clique", fabric_clique(entry)),
        ("throttle", throttle_mask(entry)),
        ("numa_node_id", is_coherent.then_some(GPU_NUMA_NODE)),
    ];

    let name = entry.text("product_name|Product Name");
    let total_mib = entry.number("fb_memory_usage/total|FB Memory Usage/Total");
    let current_mig = entry.text("mig_mode/current_mig|MIG Mode/Current");
    let pending_mig = entry.text("mig_mode/pending_mig|MIG Mode/Pending");
    let minor = "minor_number|Minor Number";
    let mut unsupported = Vec::new();
    if entry
        .find_all(minor)
        .iter()
        .any(|minor| minor.value == "N/A")
    {
        unsupported.push("nvmlDeviceGetMinorNumber".to_owned());
    }
    FakeGpu {
        name: name.unwrap_or_default().into(),
        minor: entry.number(minor).map(|minor| minor as u32),
        unsupported,
        memory: (total_mib.unwrap_or(0.0) * MIB) as u64,
        values: constant_curves(numbers.chain(enums).chain(ecc_totals(entry)).chain(others)),
        process: parse_processes(entry),
        mig: entry
            .find_all("mig_devices/mig_device|MIG Device")
            .into_iter()
            .filter_map(|instance| parse_mig(instance, profiles))
            .collect(),
        has_pending_mig_change: pending_mig.is_some() && current_mig != pending_mig,
        ..FakeGpu::default()
    }
}

/// Returns the clique of a fabric that spans several nodes. Any other has a cluster UUID of zeros.
fn fabric_clique(gpu: &SmiEntry) -> Option<f64> {
    let cluster = gpu.text("fabric/clusterUuid|Fabric/ClusterUUID")?;
    if cluster.chars().all(|c| matches!(c, '0' | '-')) {
        return None;
    }
    gpu.number("fabric/cliqueId|Fabric/CliqueId")
}

fn snake_case(entry: &SmiEntry) -> String {
    entry.name.to_ascii_lowercase().replace(' ', "_")
}

fn throttle_mask(gpu: &SmiEntry) -> Option<f64> {
    let paths =
        "clocks_event_reasons|clocks_throttle_reasons|Clocks Event Reasons|Clocks Throttle Reasons";
    let reasons = &gpu.find_all(paths).into_iter().next()?.children;
    // The text format nests some reasons below another.
    let nested = reasons.iter().flat_map(|reason| &reason.children);
    let active = reasons
        .iter()
        .chain(nested)
        .filter(|reason| reason.value == "Active");
    let bit = |reason: &SmiEntry| {
        let bit = THROTTLE_REASONS
            .iter()
            .position(|suffix| snake_case(reason).ends_with(suffix))?;
        Some(f64::from(1u32 << bit))
    };
    Some(active.filter_map(bit).sum())
}

/// Sums ECC errors over all memory locations. Before Turing, the two kinds were called single bit and double bit.
fn ecc_totals(gpu: &SmiEntry) -> [(&'static str, Option<f64>); 4] {
    let total = |paths, (new, old): (&str, &str)| {
        let counters = gpu
            .find_all(paths)
            .into_iter()
            .flat_map(|entry| &entry.children);
        let count = |counter: &SmiEntry| match snake_case(counter) {
            name if name.contains(new) => counter.numeric_value(),
            name if name == old => counter.number("total|Total"),
            _ => None,
        };
        counters.filter_map(count).reduce(|a, b| a + b)
    };
    let volatile = "ecc_errors/volatile|ECC Errors/Volatile";
    let aggregate = "ecc_errors/aggregate|ECC Errors/Aggregate";
    let corrected = ("_correctable", "single_bit");
    let uncorrected = ("_uncorrectable", "double_bit");
    [
        ("ecc_corrected_volatile", total(volatile, corrected)),
        ("ecc_uncorrected_volatile", total(volatile, uncorrected)),
        ("ecc_corrected_aggregate", total(aggregate, corrected)),
        ("ecc_uncorrected_aggregate", total(aggregate, uncorrected)),
    ]
}

fn parse_processes(gpu: &SmiEntry) -> Vec<FakeProcess> {
    let mut processes = Vec::new();
    for entry in gpu.find_all("processes/process_info|Processes/Process ID") {
        // In the text format, the PID is the entry's own value.
        let Some(pid) = entry.number("pid").or_else(|| entry.numeric_value()) else {
            continue;
        };
        let memory = entry.number("used_memory|Used GPU Memory");
        // A process of type `C+G` is in both NVML's compute list and its graphics list.
        for list in entry.text("type|Type").unwrap_or("C").split('+') {
            processes.push(FakeProcess {
                pid: pid as u32,
                memory: memory.map(|mib| (mib * MIB) as u64),
                is_graphics: list == "G",
                is_recorded: true,
                ..FakeProcess::default()
            });
        }
    }
    processes
}

fn parse_mig<'a>(
    entry: &SmiEntry,
    profiles: &mut impl Iterator<Item = &'a str>,
) -> Option<FakeMigDevice> {
    let total = "fb_memory_usage/total|FB Memory Usage/Total|Shared FB Memory Usage/Total";
    let memory_mib = entry.number(total)? as u64;
    let profile = profiles.next();
    // Fallback if the profile is unknown: an instance has one copy engine per slice.
    let engines =
        "device_attributes/shared/copy_engine_count|Device Attributes/Shared/Copy Engine count";
    // The profile `1c.3g.40gb` has one compute slice and three GPU slices.
    let profile_slices = |unit| {
        let mut parts = profile?.split('.');
        parts.find_map(|part| part.strip_suffix(unit)?.parse().ok())
    };
    let slices = profile_slices('g').or_else(|| Some(entry.number(engines)? as u32))?;
    let used = "fb_memory_usage/used|FB Memory Usage/Used|Shared FB Memory Usage/Used";
    let id = |paths: &str| entry.number(paths).map(|id| id as u32);
    Some(FakeMigDevice {
        gpu_instance: slices,
        compute_instance: profile_slices('c').unwrap_or(slices),
        memory_mib,
        profile: profile.map(String::from),
        used_mib: entry.number(used).unwrap_or(0.0) as u64,
        gpu_instance_id: id("gpu_instance_id|GPU Instance ID"),
        compute_instance_id: id("compute_instance_id|Compute Instance ID").unwrap_or(0),
    })
}
