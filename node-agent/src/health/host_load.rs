//! What the host takes from its tasks: CPU time stolen by the hypervisor, and time in which tasks waited for a CPU, for
//! memory (reclaim and swap) or for a disk, as the kernel's pressure accounts say. What the kernel does not tell counts as 0.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_agent_core::Input;
use berth_types::HostLoad;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::daemon::event::{Event, EventSender};

/// How often it is read.
const INTERVAL: Duration = Duration::from_secs(1);

/// Totals of the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    /// Ticks of all CPUs, and those of them that were stolen.
    ticks: u64,
    stolen: u64,
    /// Microseconds in which some task waited.
    cpu_us: u64,
    memory_us: u64,
    io_us: u64,
}

/// Reads it from now on, and tells what each second was like.
pub(crate) fn watch(out: EventSender) {
    let proc = PathBuf::from("/proc");
    tokio::spawn(async move {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut before, mut at) = (Totals::read(&proc), Instant::now());
        loop {
            ticks.tick().await;
            let (now, passed) = (Totals::read(&proc), at.elapsed());
            if !passed.is_zero() {
                let load = now.since(&before, passed);
                out.send(Event::Fact(Input::HostLoad(load)));
            }
            (before, at) = (now, Instant::now());
        }
    });
}

impl Totals {
    fn read(proc: &Path) -> Self {
        let text = |name: &str| std::fs::read_to_string(proc.join(name)).unwrap_or_default();
        let (ticks, stolen) = cpu_ticks(&text("stat"));
        Self {
            ticks,
            stolen,
            cpu_us: waited_us(&text("pressure/cpu")),
            memory_us: waited_us(&text("pressure/memory")),
            io_us: waited_us(&text("pressure/io")),
        }
    }

    fn since(&self, before: &Totals, passed: Duration) -> HostLoad {
        let passed_us = u64::try_from(passed.as_micros()).unwrap_or(u64::MAX);
        let waited = |now: u64, before: u64| per_mille(now.saturating_sub(before), passed_us);
        let ticks = self.ticks.saturating_sub(before.ticks);
        HostLoad {
            steal: per_mille(self.stolen.saturating_sub(before.stolen), ticks),
            cpu: waited(self.cpu_us, before.cpu_us),
            memory: waited(self.memory_us, before.memory_us),
            io: waited(self.io_us, before.io_us),
        }
    }
}

fn per_mille(part: u64, whole: u64) -> u16 {
    let share = part.saturating_mul(1000) / whole.max(1);
    u16::try_from(share.min(1000)).unwrap_or(1000)
}

/// All ticks, and the stolen ones, of `/proc/stat`. Guests' time is in their host processes' time already.
fn cpu_ticks(stat: &str) -> (u64, u64) {
    let all = stat.lines().find_map(|line| line.strip_prefix("cpu "));
    let fields = all.unwrap_or_default().split_ascii_whitespace().take(8);
    let fields: Vec<u64> = fields.map(|field| field.parse().unwrap_or(0)).collect();
    (fields.iter().sum(), fields.get(7).copied().unwrap_or(0))
}

/// `some avg10=0.00 avg60=0.00 avg300=0.00 total=12345`
fn waited_us(pressure: &str) -> u64 {
    let some = pressure.lines().find(|line| line.starts_with("some "));
    let total = some.and_then(|line| line.split_once("total="));
    total
        .and_then(|(_, us)| us.trim().parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_is_told_in_thousandths() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(dir.path().join("pressure")).expect("a directory");
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).expect("a file");
        };
        write("stat", "cpu  10 0 10 70 0 0 0 10 5 0\ncpu0 1 2 3\n");
        write(
            "pressure/cpu",
            "some avg10=1.00 avg60=0 avg300=0 total=1000\n",
        );
        let before = Totals::read(dir.path());
        write("stat", "cpu  20 0 20 130 0 0 0 30 9 0\ncpu0 1 2 3\n");
        let pressure = "some avg10=9.00 avg60=0 avg300=0 total=251000\nfull avg10=0 total=7\n";
        write("pressure/cpu", pressure);
        write("pressure/memory", pressure);
        let load = Totals::read(dir.path()).since(&before, Duration::from_secs(1));
        let expected = HostLoad {
            steal: 200,
            cpu: 250,
            memory: 251,
            io: 0,
        };
        assert_eq!(load, expected);
    }
}
