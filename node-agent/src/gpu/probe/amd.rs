//! Reads AMD's GPUs from the sysfs files of the kernel's amdgpu driver and its compute interface, KFD. No library is
//! needed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::telemetry::{
    GpuEcc, GpuIdentity, GpuMemory, GpuPath, GpuPcie, GpuProcess, GpuReading,
};
use berth_types::GpuCondition;

use super::process::ProcessCache;
use crate::task::directories::entries;

/// Instinct accelerators by PCI device id, also as virtual functions (the PCI ID database).
const MODELS: [(&[u64], &str); 10] = [
    (&[0x66a1], "mi50"),
    (&[0x738c, 0x738e], "mi100"),
    (&[0x7408, 0x740c], "mi250"),
    (&[0x740f, 0x7410], "mi210"),
    (&[0x74a0], "mi300a"),
    (&[0x74a1, 0x74a9, 0x74b5, 0x74bd], "mi300x"),
    (&[0x74a2, 0x74a8, 0x74b6], "mi308x"),
    (&[0x74a5, 0x74b9], "mi325x"),
    (&[0x75a0, 0x75b0], "mi350x"),
    (&[0x75a3, 0x75b3], "mi355x"),
];

/// The `gfx_target_version`s of Ryzen integrated graphics. gfx1151 is left out, because it is bought for compute.
const INTEGRATED_GFX_VERSIONS: [u64; 12] = [
    90_002, 90_009, 90_012, 100_103, 100_303, 100_305, 100_306, 100_307, 110_003, 110_500, 110_502,
    110_503,
];

const SETTLE_TIME: Duration = Duration::from_millis(250);

type KfdProperties = BTreeMap<String, u64>;

/// One GPU, or one compute partition.
#[derive(Debug)]
pub(super) struct AmdGpu {
    pub(super) identity: GpuIdentity,
    /// The PCI device directory. `None` for a partition, since its readings cover the whole card.
    device: Option<PathBuf>,
    /// Where KFD lists processes.
    processes_dir: PathBuf,
    /// The name of the file in which each process reports its memory on this GPU.
    vram_file: Option<String>,
    /// GPUs with the same non-zero hive ID are connected by xGMI.
    hive: u64,
}

fn read_text(path: &Path) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn read_number<T: std::str::FromStr>(path: &Path) -> Option<T> {
    read_text(path)?.parse().ok()
}

/// Parses lines such as `simd_count 416` or `ue: 0`.
fn read_properties(path: &Path) -> KfdProperties {
    let pair = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        let value = value.trim().parse().ok()?;
        Some((name.trim_end_matches(':').to_owned(), value))
    };
    read_text(path)
        .unwrap_or_default()
        .lines()
        .filter_map(pair)
        .collect()
}

fn property(properties: &KfdProperties, name: &str) -> u64 {
    properties.get(name).copied().unwrap_or(0)
}

/// The GPU nodes that KFD lists, with their directories. Removing one renumbers those after it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KfdTopology(Vec<(KfdProperties, PathBuf)>);

pub(super) fn discover(sysfs: &Path) -> Vec<AmdGpu> {
    KfdTopology::read(sysfs).gpus(sysfs)
}

impl KfdTopology {
    /// KFD rebuilds all directories for each node that it adds or removes, so one reading may miss GPUs that stay.
    pub(super) fn read_settled(sysfs: &Path) -> Self {
        let mut topology = Self::read(sysfs);
        loop {
            std::thread::sleep(SETTLE_TIME);
            let again = Self::read(sysfs);
            if again == topology {
                return topology;
            }
            topology = again;
        }
    }

    fn read(sysfs: &Path) -> Self {
        let numbered = |dir: PathBuf| Some((dir.file_name()?.to_str()?.parse::<u32>().ok()?, dir));
        let dirs: BTreeMap<u32, PathBuf> = entries(&sysfs.join("class/kfd/kfd/topology/nodes"))
            .filter_map(numbered)
            .collect();
        // Nodes without SIMD units are CPUs.
        let mut nodes: Vec<_> = dirs
            .into_values()
            .map(|dir| (read_properties(&dir.join("properties")), dir))
            .filter(|(props, _)| property(props, "simd_count") > 0)
            .collect();
        for (props, _) in &mut nodes {
            // The CPU's highest clock is read anew each time, and follows its frequency policy.
            props.remove("max_engine_clk_ccompute");
        }
        Self(nodes)
    }

    /// All GPUs except integrated ones, in ROCm's order.
    pub(super) fn gpus(&self, sysfs: &Path) -> Vec<AmdGpu> {
        let nodes = &self.0;
        // A partition's number is the PCI function of its address, in the low three bits.
        let card = |props: &KfdProperties| {
            let bus_and_slot = property(props, "location_id") >> 3;
            (property(props, "domain"), bus_and_slot)
        };
        let mut gpus = Vec::new();
        for (rocm_index, (props, node)) in (0u16..).zip(nodes) {
            if !INTEGRATED_GFX_VERSIONS.contains(&property(props, "gfx_target_version")) {
                let partitions = nodes.iter().filter(|(other, _)| card(other) == card(props));
                let mut gpu = AmdGpu::from_kfd_node(sysfs, node, props, partitions.count());
                gpu.identity.index = u16::try_from(gpus.len()).unwrap_or(u16::MAX);
                gpu.identity.rocm_index = Some(rocm_index);
                gpus.push(gpu);
            }
        }
        gpus
    }
}

/// The paths between all pairs of GPUs. xGMI, AMD's equivalent, is reported as NVLink.
pub(super) fn paths(gpus: &[AmdGpu]) -> Vec<GpuPath> {
    let mut paths = Vec::new();
    for (index, gpu) in gpus.iter().enumerate() {
        paths.extend(gpus[index + 1..].iter().map(|other| GpuPath {
            a: gpu.identity.index,
            b: other.identity.index,
            nvlink: gpu.hive != 0 && gpu.hive == other.hive,
            pcie: None,
        }));
    }
    paths
}

/// The product name if it is known, and otherwise the architecture: version 90010 gives `gfx90a`.
fn model_name(props: &KfdProperties) -> String {
    let device_id = property(props, "device_id");
    if let Some((_, name)) = MODELS.iter().find(|(ids, _)| ids.contains(&device_id)) {
        return (*name).to_owned();
    }
    let version = property(props, "gfx_target_version");
    let major = version / 10_000;
    let minor = version / 100 % 100;
    let step = version % 100;
    format!("gfx{major}{minor:x}{step:x}")
}

impl AmdGpu {
    fn from_kfd_node(sysfs: &Path, node: &Path, props: &KfdProperties, partitions: usize) -> Self {
        let domain = property(props, "domain");
        let location = property(props, "location_id");
        // A PCI address has 8 bits for the bus, 5 for the slot and 3 for the function.
        let bus = location >> 8;
        let slot = (location >> 3) & 0x1f;
        let function = location & 0x7;
        let bus_id = format!("{domain:04x}:{bus:02x}:{slot:02x}.0");
        let device = sysfs.join("bus/pci/devices").join(&bus_id);

        let mut uuid = match property(props, "unique_id") {
            0 => format!("GPU-{bus_id}"),
            unique => format!("GPU-{unique:016x}"),
        };
        let mut name = model_name(props);
        if partitions > 1 {
            let mode = read_text(&device.join("current_compute_partition"));
            let mode = mode.map_or_else(|| format!("1of{partitions}"), |mode| mode.to_lowercase());
            name = format!("{name}-{mode}");
            uuid = format!("{uuid}-{mode}-{function}");
        }

        let whole_card = (partitions == 1).then(|| device.clone());
        let render_minor = property(props, "drm_render_minor");
        let banks = entries(&node.join("mem_banks"))
            .map(|bank| property(&read_properties(&bank.join("properties")), "size_in_bytes"));
        let total = || read_number(&whole_card.as_ref()?.join("mem_info_vram_total"));
        Self {
            identity: GpuIdentity {
                uuid,
                name,
                pci_bus_id: Some(bus_id),
                mem_bytes: banks.max().filter(|bytes| *bytes > 0).or_else(total),
                numa: read_number(&device.join("numa_node")),
                pcie_max_width: read_number(&device.join("max_link_width")),
                max_sm_mhz: props
                    .get("max_engine_clk_fcompute")
                    .and_then(|mhz| u32::try_from(*mhz).ok()),
                files: vec![format!("/dev/dri/renderD{render_minor}")],
                // A partition shares its card's memory, and the MI300A, an APU, shares the host's.
                shares_memory: whole_card.is_none() || model_name(props) == "mi300a",
                ..GpuIdentity::default()
            },
            processes_dir: sysfs.join("class/kfd/kfd/proc"),
            vram_file: read_text(&node.join("gpu_id")).map(|id| format!("vram_{id}")),
            device: whole_card,
            hive: property(props, "hive_id"),
        }
    }

    /// Takes a reading. Values whose sysfs file is missing are `None`.
    pub(super) fn read(&self, cache: &mut ProcessCache) -> GpuReading {
        let mut reading = self.device.as_deref().map(read_device).unwrap_or_default();
        reading.condition = GpuCondition::Answering;
        // KFD lists the processes of all GPUs. Those with memory on this one are using it.
        let process = |dir: PathBuf| {
            let file = dir.join(self.vram_file.as_ref()?);
            let bytes = read_number::<u64>(&file).filter(|bytes| *bytes > 0)?;
            Some(GpuProcess {
                mem_bytes: Some(bytes),
                ..cache.describe(dir.file_name()?.to_str()?.parse().ok()?)
            })
        };
        let processes: Vec<_> = entries(&self.processes_dir).filter_map(process).collect();
        cache.retain(processes.iter());
        reading.processes = Some(processes);
        reading
    }
}

fn read_device(device: &Path) -> GpuReading {
    let hwmon = entries(&device.join("hwmon")).next();
    // Reads the first of `files` that has a value, and scales it down from hwmon's unit.
    let sensor = |files: &[&str], per_unit: u64| {
        let mut values = files
            .iter()
            .filter_map(|file| read_number::<u64>(&hwmon.as_ref()?.join(file)));
        u32::try_from(values.next()? / per_unit).ok()
    };
    let total = read_number::<u64>(&device.join("mem_info_vram_total"));
    let used = read_number::<u64>(&device.join("mem_info_vram_used"));
    let errors = read_properties(&device.join("ras/umc_err_count"));
    GpuReading {
        gpu_util_pct: read_number(&device.join("gpu_busy_percent")),
        mem_util_pct: read_number(&device.join("mem_busy_percent")),
        memory: total.zip(used).map(|(total_bytes, used_bytes)| GpuMemory {
            total_bytes,
            used_bytes,
            free_bytes: total_bytes.saturating_sub(used_bytes),
            reserved_bytes: 0,
        }),
        // MI300 has no edge sensor, only a junction sensor.
        temp_c: sensor(&["temp1_input", "temp2_input"], 1_000),
        mem_temp_c: sensor(&["temp3_input"], 1_000),
        power_mw: sensor(&["power1_average", "power1_input"], 1_000),
        power_limit_mw: sensor(&["power1_cap"], 1_000),
        sm_mhz: sensor(&["freq1_input"], 1_000_000),
        ecc: GpuEcc {
            corrected_volatile: errors.get("ce").copied(),
            uncorrected_volatile: errors.get("ue").copied(),
            ..GpuEcc::default()
        },
        pcie: GpuPcie {
            width: read_number(&device.join("current_link_width")),
            replays: read_number(&device.join("pcie_replay_count")),
            ..GpuPcie::default()
        },
        ..GpuReading::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(sysfs: &Path, file: &str, text: &str) {
        let path = sysfs.join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn write_node(sysfs: &Path, number: u32, properties: &str) {
        let file = format!("class/kfd/kfd/topology/nodes/{number}/properties");
        write(sysfs, &file, &properties.replace(", ", "\n"));
    }

    #[test]
    fn discovery_finds_cards_and_partitions_but_no_cpus_or_integrated_gpus() {
        let dir = tempfile::tempdir().unwrap();
        let sysfs = dir.path();
        write_node(sysfs, 0, "cpu_cores_count 64, simd_count 0");
        let integrated = "simd_count 4, gfx_target_version 100306, location_id 256";
        write_node(sysfs, 1, integrated);
        // KFD's numbers are decimal: device 0x740f at 03:00.0.
        let mi210 = "simd_count 416, device_id 29711, location_id 768, drm_render_minor 129";
        write_node(sysfs, 2, mi210);
        // Two partitions of device 0x74a1, at 05:00.0 and 05:00.1. Node 10 must sort after node 3.
        let mi300x = "simd_count 608, device_id 29857, hive_id 5";
        for (number, location) in [(3, 1280), (10, 1281)] {
            let props = format!("location_id {location}, drm_render_minor {}", 130 + number);
            write_node(sysfs, number, &format!("{mi300x}, {props}"));
        }
        let mode_file = "bus/pci/devices/0000:05:00.0/current_compute_partition";
        write(sysfs, mode_file, "DPX\n");
        for (file, text) in [
            ("mem_info_vram_total", "68702699520\n"),
            ("mem_info_vram_used", "10485760\n"),
            ("gpu_busy_percent", "93\n"),
            ("hwmon/hwmon4/temp2_input", "61000\n"),
        ] {
            write(sysfs, &format!("bus/pci/devices/0000:03:00.0/{file}"), text);
        }

        let gpus = discover(sysfs);
        let found = gpus.iter().map(|gpu| {
            let identity = &gpu.identity;
            (
                identity.name.as_str(),
                identity.rocm_index,
                identity.files[0].as_str(),
            )
        });
        assert_eq!(
            Vec::from_iter(found),
            [
                ("mi210", Some(1), "/dev/dri/renderD129"),
                ("mi300x-dpx", Some(2), "/dev/dri/renderD133"),
                ("mi300x-dpx", Some(3), "/dev/dri/renderD140"),
            ]
        );
        assert_ne!(gpus[1].identity.uuid, gpus[2].identity.uuid);
        assert_eq!(gpus[0].identity.mem_bytes, Some(68_702_699_520));
        // Only the two partitions share a hive.
        assert_eq!(paths(&gpus).iter().filter(|path| path.nvlink).count(), 1);
        let reading = read_device(gpus[0].device.as_ref().unwrap());
        assert_eq!(reading.gpu_util_pct, Some(93));
        assert_eq!(reading.temp_c, Some(61));
        assert_eq!(reading.power_mw, None);
    }
}
