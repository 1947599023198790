//! Which GPUs are spared because they are too hot to keep up.

use std::collections::BTreeMap;

use berth_types::NodeId;

/// A GPU that has less of its speed than this is too slow: a gang is as fast as its slowest one.
const SLOW: f64 = 0.8;
/// It is spared once it has been slow for so long: a spike is worth no restart.
const LASTING_MS: u64 = 10_000;
/// And for so long after it was slow last: without work it cools, and would be hot again as soon as somebody has it.
const COOLING_MS: u64 = 1_800_000;

type Gpu = (NodeId, u16);

/// GPUs that have been slow lately.
#[derive(Clone, Debug, Default)]
pub(super) struct Hot(BTreeMap<Gpu, Spell>);

#[derive(Clone, Copy, Debug)]
struct Spell {
    since_ms: u64,
    last_ms: u64,
}

impl Spell {
    fn lasts(&self) -> bool {
        self.last_ms.saturating_sub(self.since_ms) >= LASTING_MS
    }
}

impl Hot {
    /// Takes down how slow GPUs are now.
    pub(super) fn observe(&mut self, slowed: &BTreeMap<Gpu, f64>, now_ms: u64) {
        let slow = slowed.iter().filter(|(_, pace)| **pace < SLOW);
        for (gpu, _) in slow {
            let first = Spell {
                since_ms: now_ms,
                last_ms: now_ms,
            };
            self.0.entry(*gpu).or_insert(first).last_ms = now_ms;
        }
        self.0.retain(|_, spell| {
            let cool_ms = now_ms.saturating_sub(spell.last_ms);
            cool_ms == 0 || spell.lasts() && cool_ms < COOLING_MS
        });
    }

    /// Those that nobody should get.
    pub(super) fn spared(&self) -> impl Iterator<Item = Gpu> + '_ {
        let lasting = self.0.iter().filter(|(_, spell)| spell.lasts());
        lasting.map(|(gpu, _)| *gpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_spared_once_it_stays_slow_and_until_it_has_been_cool_for_long() {
        let gpu = (NodeId(1), 3);
        let mut hot = Hot::default();
        let mut spared = |now_ms, pace| {
            hot.observe(&BTreeMap::from([(gpu, pace)]), now_ms);
            hot.spared().count()
        };
        assert_eq!(spared(0, 0.5), 0);
        assert_eq!(spared(9_999, 0.9), 0, "that was a spike");
        assert_eq!(spared(10_000, 0.5), 0);
        assert_eq!(spared(20_000, 0.5), 1);
        assert_eq!(spared(20_000 + COOLING_MS - 1, 1.0), 1);
        assert_eq!(spared(20_000 + COOLING_MS, 1.0), 0);
    }
}
