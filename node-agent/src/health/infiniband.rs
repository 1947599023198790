//! InfiniBand and RoCE ports that go down. Ports without a cable are always down, so only those count that were active.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::Input;
use berth_types::host::{MAX_HOST_TEXT_BYTES, shorten};

use crate::daemon::event::{Event, EventSender};
use crate::task::directories::entries;

const INTERVAL: Duration = Duration::from_secs(5);
/// A port is down after so many looks in a row. A subnet manager's sweep takes less.
const LOOKS: u32 = 3;

/// For each port that was active: the looks since it last was.
#[derive(Debug, Default)]
struct Ports(BTreeMap<String, u32>);

impl Ports {
    /// The ports that are down now, for people.
    fn look(&mut self, sysfs: &Path) -> String {
        self.0
            .values_mut()
            .for_each(|looks| *looks = looks.saturating_add(1));
        let name = |path: &Path| {
            path.file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned()
        };
        // Virtual functions come and go with the pods and machines that use them.
        let devices = entries(&sysfs.join("class/infiniband"));
        for device in devices.filter(|device| !device.join("device/physfn").exists()) {
            for port in entries(&device.join("ports")) {
                let state = std::fs::read_to_string(port.join("state")).unwrap_or_default();
                if state.contains("ACTIVE") {
                    self.0
                        .insert(format!("{}:{}", name(&device), name(&port)), 0);
                }
            }
        }
        let down = self.0.iter().filter(|(_, looks)| **looks >= LOOKS);
        let mut text = Vec::from_iter(down.map(|(port, _)| port.as_str())).join(", ");
        shorten(&mut text, MAX_HOST_TEXT_BYTES);
        text
    }
}

/// Looks from now on, and tells what changes.
pub(crate) fn watch(sysfs: PathBuf, out: EventSender) -> std::io::Result<()> {
    let look = move || {
        let (mut ports, mut told) = (Ports::default(), String::new());
        loop {
            let down = ports.look(&sysfs);
            if down != told {
                tracing::warn!(down, "InfiniBand ports have changed");
                told.clone_from(&down);
                out.send(Event::Fact(Input::PortsDown(down)));
            }
            std::thread::sleep(INTERVAL);
        }
    };
    // A thread, because an adapter in trouble can block its files.
    let thread = std::thread::Builder::new().name("infiniband".into());
    thread.spawn(look).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_that_was_active_is_down_and_not_at_once() {
        let sysfs = tempfile::tempdir().unwrap();
        let set = |device: &str, state: &str| {
            let port = sysfs
                .path()
                .join("class/infiniband")
                .join(device)
                .join("ports/1");
            std::fs::create_dir_all(&port).unwrap();
            std::fs::write(port.join("state"), state).unwrap();
        };
        let mut ports = Ports::default();
        let mut looks = |count| Vec::from_iter((0..count).map(|_| ports.look(sysfs.path())));
        set("mlx5_0", "4: ACTIVE\n");
        set("mlx5_1", "1: DOWN\n");
        assert_eq!(looks(4), [""; 4]);
        set("mlx5_0", "2: INIT\n");
        assert_eq!(looks(3), ["", "", "mlx5_0:1"]);
        set("mlx5_0", "4: ACTIVE\n");
        assert_eq!(looks(1), [""]);
    }
}
