//! Measures host contention: CPU steal time, and the kernel's pressure stall information (PSI) for CPU, memory and I/O.
//! Counters that the kernel does not provide read as 0.

use std::path::Path;
use std::time::Duration;

use berth_agent_core::AgentInput;
use berth_types::HostLoad;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::daemon::event::{AgentEvent, EventSender};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The position of steal time in a `cpu` line of `/proc/stat`. Only guest time follows it.
const STEAL_FIELD: usize = 7;

/// Cumulative counters from `/proc`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KernelCounters {
    /// Ticks of all CPUs, including the stolen ones.
    ticks: u64,
    stolen: u64,
    /// Time for which at least one task was stalled on the resource.
    cpu_us: u64,
    memory_us: u64,
    io_us: u64,
}

/// Reports the host's load to the core after every `SAMPLE_INTERVAL`.
pub(crate) fn watch(events: EventSender) {
    let proc = Path::new("/proc");
    tokio::spawn(async move {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut before = KernelCounters::read(proc);
        let mut sampled_at = Instant::now();
        loop {
            ticks.tick().await;
            let now = KernelCounters::read(proc);
            let elapsed = sampled_at.elapsed();
            if !elapsed.is_zero() {
                let load = now.load_since(&before, elapsed);
                events.send(AgentEvent::CoreInput(AgentInput::HostLoad(load)));
            }
            before = now;
            sampled_at = Instant::now();
        }
    });
}

impl KernelCounters {
    fn read(proc: &Path) -> Self {
        let text = |name: &str| std::fs::read_to_string(proc.join(name)).unwrap_or_default();
        let (ticks, stolen) = cpu_ticks(&text("stat"));
        Self {
            ticks,
            stolen,
            cpu_us: stall_us(&text("pressure/cpu")),
            memory_us: stall_us(&text("pressure/memory")),
            io_us: stall_us(&text("pressure/io")),
        }
    }

    fn load_since(&self, before: &KernelCounters, elapsed: Duration) -> HostLoad {
        let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let stalled = |now: u64, before: u64| per_mille(now.saturating_sub(before), elapsed_us);
        let ticks = self.ticks.saturating_sub(before.ticks);
        HostLoad {
            steal: per_mille(self.stolen.saturating_sub(before.stolen), ticks),
            cpu: stalled(self.cpu_us, before.cpu_us),
            memory: stalled(self.memory_us, before.memory_us),
            io: stalled(self.io_us, before.io_us),
        }
    }
}

fn per_mille(part: u64, whole: u64) -> u16 {
    let share = part.saturating_mul(1000) / whole.max(1);
    u16::try_from(share.min(1000)).unwrap_or(1000)
}

/// Total and stolen ticks from `/proc/stat`. Guest time is left out, since it is already counted as its host processes'
/// time.
fn cpu_ticks(stat: &str) -> (u64, u64) {
    let summary = stat.lines().find_map(|line| line.strip_prefix("cpu "));
    let ticks: Vec<u64> = summary
        .unwrap_or_default()
        .split_ascii_whitespace()
        .take(STEAL_FIELD + 1)
        .map(|field| field.parse().unwrap_or(0))
        .collect();
    let stolen = ticks.get(STEAL_FIELD).copied().unwrap_or(0);
    (ticks.iter().sum(), stolen)
}

/// Parses the total from a line such as `some avg10=0.00 avg60=0.00 avg300=0.00 total=12345`.
fn stall_us(pressure: &str) -> u64 {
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
    fn load_is_reported_in_thousandths() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("pressure")).unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("stat", "cpu  10 0 10 70 0 0 0 10 5 0\ncpu0 1 2 3\n");
        write(
            "pressure/cpu",
            "some avg10=1.00 avg60=0 avg300=0 total=1000\n",
        );
        let before = KernelCounters::read(dir.path());

        write("stat", "cpu  20 0 20 130 0 0 0 30 9 0\ncpu0 1 2 3\n");
        let pressure = "some avg10=9.00 avg60=0 avg300=0 total=251000\nfull avg10=0 total=7\n";
        write("pressure/cpu", pressure);
        write("pressure/memory", pressure);
        let load = KernelCounters::read(dir.path()).load_since(&before, Duration::from_secs(1));
        // 20 of 100 new ticks were stolen. CPU stalls grew by 250 ms in the second, and memory stalls by 251 ms.
        let expected = HostLoad {
            steal: 200,
            cpu: 250,
            memory: 251,
            io: 0,
        };
        assert_eq!(load, expected);
    }
}
