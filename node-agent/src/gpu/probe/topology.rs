//! Reads the NVLink and PCIe paths between GPUs.

use std::collections::BTreeSet;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use berth_agent_core::telemetry::{GpuPath, PciePath};
use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus, TopologyLevel};
use nvml_wrapper::{Device, Nvml};

use super::caller::CallTracker;
use super::{ProbeContext, emit};
use crate::gpu::protocol::ProbeMessage;

/// How long to wait for another GPU before reporting without it.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit on the NVLinks queried per GPU.
const MAX_LINKS: u32 = 64;

/// Reports the paths between all responding GPUs, and again whenever another GPU responds. `arrivals` yields the index
/// of each of the `count` GPUs once it is identified.
pub(super) fn report(
    context: &ProbeContext,
    nvml: &'static Nvml,
    count: usize,
    arrivals: &Receiver<u16>,
) {
    let tracker = context.new_tracker(None);
    let mut identified = BTreeSet::new();
    while identified.len() < count {
        // There is nothing to report before the first GPU, so that wait has no timeout.
        let next = if identified.is_empty() {
            arrivals.recv().ok()
        } else {
            arrivals.recv_timeout(DISCOVERY_TIMEOUT).ok()
        };
        let Some(index) = next else { break };
        identified.insert(index);
    }

    loop {
        let paths = read_paths(&tracker, nvml, &identified);
        emit(&ProbeMessage::Paths { paths });
        let Ok(late) = arrivals.recv() else { return };
        identified.insert(late);
    }
}

fn read_paths(
    tracker: &CallTracker,
    nvml: &'static Nvml,
    identified: &BTreeSet<u16>,
) -> Vec<GpuPath> {
    let devices: Vec<(u16, Device<'static>, BTreeSet<String>)> = identified
        .iter()
        .filter_map(|index| {
            let device = tracker.open_device(nvml, *index)?;
            let ends = link_ends(tracker, &device);
            Some((*index, device, ends))
        })
        .collect();
    let mut paths = Vec::new();
    for (position, (a, device, ends)) in devices.iter().enumerate() {
        for (b, other, other_ends) in devices.iter().skip(position + 1) {
            paths.push(GpuPath {
                a: *a,
                b: *b,
                nvlink: are_nvlink_peers(tracker, device, other) || !ends.is_disjoint(other_ends),
                pcie: pcie_path(tracker, nvml, device, *b),
            });
        }
    }
    paths
}

/// Whether the driver reports peer-to-peer access over NVLink.
fn are_nvlink_peers(tracker: &CallTracker, device: &Device, other: &Device) -> bool {
    let status = tracker.track("nvmlDeviceGetP2PStatus", || {
        device.p2p_status(other, P2pCapabilitiesIndex::NvLink)
    });
    matches!(status, Ok(P2pStatus::Ok))
}

/// Bus ids at both ends of each active link: two GPUs with one in common are neighbours, or meet in a switch.
fn link_ends(tracker: &CallTracker, device: &Device) -> BTreeSet<String> {
    let mut ends = BTreeSet::new();
    for index in 0..MAX_LINKS {
        let link = device.link_wrapper_for(index);
        match tracker.track("nvmlDeviceGetNvLinkState", || link.is_active()) {
            Ok(true) => {}
            Ok(false) => continue,
            // Past the last link.
            Err(_) => break,
        }
        let remote = tracker.track("nvmlDeviceGetNvLinkRemotePciInfo", || {
            link.remote_pci_info()
        });
        // Bus IDs of all zeros or all ones are placeholders.
        if let Ok(remote) = remote
            && !remote.bus_id.chars().all(|c| "0:.Ff".contains(c))
        {
            ends.insert(remote.bus_id);
        }
    }
    if !ends.is_empty()
        && let Ok(local) = tracker.track("nvmlDeviceGetPciInfo", || device.pci_info())
    {
        ends.insert(local.bus_id);
    }
    ends
}

fn pcie_path(
    tracker: &CallTracker,
    nvml: &'static Nvml,
    device: &Device,
    other_index: u16,
) -> Option<PciePath> {
    // `topology_common_ancestor` consumes the device, so open it again.
    let other = tracker.open_device(nvml, other_index)?;
    let level = tracker.track("nvmlDeviceGetTopologyCommonAncestor", || {
        device.topology_common_ancestor(other)
    });
    Some(match level.ok()? {
        TopologyLevel::Internal => PciePath::Board,
        TopologyLevel::Single => PciePath::Switch,
        TopologyLevel::Multiple => PciePath::Switches,
        TopologyLevel::HostBridge => PciePath::HostBridge,
        TopologyLevel::Node => PciePath::Numa,
        TopologyLevel::System => PciePath::System,
    })
}
