//! Detects InfiniBand and RoCE ports that go down. Uncabled ports are always down, so only ports that were once active
//! count.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::AgentInput;
use berth_types::host::{MAX_HOST_TEXT_BYTES, truncate_utf8};

use crate::daemon::event::{AgentEvent, EventSender};
use crate::task::directories::entries;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Consecutive inactive polls after which a port counts as down. Longer than a subnet manager's sweep.
const POLLS_UNTIL_DOWN: u32 = 3;

#[derive(Debug, Default)]
struct PortTracker {
    /// For each port that has been active, the number of polls since it last was.
    inactive_polls: BTreeMap<String, u32>,
}

impl PortTracker {
    /// Polls the ports, and returns those that are down as a comma-separated list.
    fn poll(&mut self, sysfs: &Path) -> String {
        for polls in self.inactive_polls.values_mut() {
            *polls = polls.saturating_add(1);
        }

        let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        // Skip virtual functions (they have a `physfn` link), which come and go with the pods and VMs that use them.
        let devices = entries(&sysfs.join("class/infiniband"));
        for device in devices.filter(|device| !device.join("device/physfn").exists()) {
            for port in entries(&device.join("ports")) {
                let state = std::fs::read_to_string(port.join("state")).unwrap_or_default();
                if state.contains("ACTIVE") {
                    let port_name = format!("{}:{}", name(&device), name(&port));
                    self.inactive_polls.insert(port_name, 0);
                }
            }
        }

        let down: Vec<&str> = self
            .inactive_polls
            .iter()
            .filter(|(_, polls)| **polls >= POLLS_UNTIL_DOWN)
            .map(|(port, _)| port.as_str())
            .collect();
        let mut text = down.join(", ");
        truncate_utf8(&mut text, MAX_HOST_TEXT_BYTES);
        text
    }
}

/// Polls in the background, and reports changes to the core.
pub(crate) fn watch(sysfs: PathBuf, events: EventSender) -> std::io::Result<()> {
    let poll_loop = move || {
        let mut ports = PortTracker::default();
        let mut reported = String::new();
        loop {
            let down = ports.poll(&sysfs);
            if down != reported {
                tracing::warn!(down, "InfiniBand ports have changed");
                reported.clone_from(&down);
                events.send(AgentEvent::CoreInput(AgentInput::PortsDown(down)));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    // Use a thread, because reads from a faulty adapter's sysfs files can block.
    let thread = std::thread::Builder::new().name("infiniband".into());
    thread.spawn(poll_loop).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previously_active_port_is_down_after_several_polls() {
        let sysfs = tempfile::tempdir().unwrap();
        let devices = sysfs.path().join("class/infiniband");
        let set = |device: &str, state: &str| {
            let port = devices.join(device).join("ports/1");
            std::fs::create_dir_all(&port).unwrap();
            std::fs::write(port.join("state"), state).unwrap();
        };
        let mut ports = PortTracker::default();
        let mut polls = |count| {
            (0..count)
                .map(|_| ports.poll(sysfs.path()))
                .collect::<Vec<_>>()
        };
        // A port that was never active is ignored.
        set("mlx5_0", "4: ACTIVE\n");
        set("mlx5_1", "1: DOWN\n");
        assert_eq!(polls(4), [""; 4]);
        // An active one is reported on the third poll after it stops (`POLLS_UNTIL_DOWN`), and recovers at once.
        set("mlx5_0", "2: INIT\n");
        assert_eq!(polls(3), ["", "", "mlx5_0:1"]);
        set("mlx5_0", "4: ACTIVE\n");
        assert_eq!(polls(1), [""]);
    }
}
