//! Allocates free loopback ports below the kernel's ephemeral range.

use std::collections::BTreeSet;
use std::net::TcpListener;

use anyhow::{Context, bail};

/// The range ends below 32768, where ephemeral ports begin.
const FIRST_PORT: u16 = 12_000;
const LAST_PORT: u16 = 31_000;
/// Maximum number of concurrent tests (`real-processes` in `.config/nextest.toml`). Each gets its own part of the
/// range.
const SLOTS: u32 = 8;
/// Knuth's multiplicative hash, which spreads consecutive PIDs apart.
const HASH_MULTIPLIER: u32 = 2_654_435_761;

/// Hands out ports that were free a moment ago, never the same one twice.
#[derive(Debug)]
pub struct PortAllocator {
    next: u16,
    allocated: BTreeSet<u16>,
}

impl PortAllocator {
    /// Picks the first port by PID and nextest slot, so that concurrent processes rarely collide, and tests never.
    pub fn new() -> Self {
        let span = u32::from(LAST_PORT - FIRST_PORT);
        let slot_span = span / SLOTS;
        let pid_hash = std::process::id().wrapping_mul(HASH_MULTIPLIER);
        let slot = std::env::var("NEXTEST_TEST_GROUP_SLOT").ok();
        let start = match slot.and_then(|slot| slot.parse::<u32>().ok()) {
            // Start in the first half of the slot's part, which leaves the second half to allocate from.
            Some(slot) => (slot % SLOTS) * slot_span + pid_hash % (slot_span / 2),
            None => pid_hash % span,
        };
        Self {
            next: FIRST_PORT + u16::try_from(start).unwrap_or(0),
            allocated: BTreeSet::new(),
        }
    }

    pub fn allocate(&mut self) -> anyhow::Result<u16> {
        self.allocate_range(1)
    }

    /// Allocates `count` consecutive ports, and returns the first.
    pub fn allocate_range(&mut self, count: u16) -> anyhow::Result<u16> {
        for _ in FIRST_PORT..LAST_PORT {
            let first = self.next;
            if first > LAST_PORT - count {
                self.next = FIRST_PORT;
                continue;
            }
            let candidates = first..first + count;
            // Search backwards, so that the next try starts after the last port that is taken.
            match candidates.clone().rev().find(|port| !self.is_free(*port)) {
                Some(taken) => self.next = taken + 1,
                None => {
                    self.next = first + count;
                    self.allocated.extend(candidates);
                    return Ok(first);
                }
            }
        }
        bail!("no {count} free ports in a row between {FIRST_PORT} and {LAST_PORT}")
    }

    fn is_free(&self, port: u16) -> bool {
        !self.allocated.contains(&port) && TcpListener::bind(("127.0.0.1", port)).is_ok()
    }
}

impl Default for PortAllocator {
    fn default() -> Self {
        Self::new()
    }
}

pub fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Extracts the port from `host:port`.
pub fn parse_port(address: &str) -> anyhow::Result<u16> {
    let (_, port) = address.rsplit_once(':').context("address without a port")?;
    port.parse()
        .with_context(|| format!("`{port}` is not a port"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocator_skips_allocated_and_bound_ports() {
        let mut ports = PortAllocator::new();
        let first = ports.allocate_range(10).unwrap();
        let _taken = TcpListener::bind(("127.0.0.1", first + 10)).unwrap();
        let second = ports.allocate_range(5).unwrap();
        // The second range follows the bound port, unless the allocator has wrapped around.
        assert!(second > first + 10 || second + 5 <= first);
        assert_ne!(ports.allocate().unwrap(), ports.allocate().unwrap());
    }
}
