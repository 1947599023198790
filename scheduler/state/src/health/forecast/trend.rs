//! What is remembered of one GPU's readings: the same small amount, however long it is watched.
//!
//! Sums forget at a steady pace, by the time that passed and not by the number of readings. A new watcher knows nothing and
//! takes a while to be sure of anything, which errs on the side of leaving a GPU alone.

use berth_types::GpuDigest;

use crate::health::monitor::HARDWARE_SLOWDOWN;

/// What happened within about an hour, and within about a day.
const HOUR_MS: f64 = 3_600_000.0;
const DAY_MS: f64 = 24.0 * HOUR_MS;
/// Growth within this time counts as one spell, so that many errors at once are no trend.
const SPELL_MS: u64 = 1_800_000;

/// How many things a forecast looks at.
pub(super) const CLUES: usize = 13;

/// One number for each of [`CLUES`](super::model::CLUES), in its unit; 0 where nothing speaks against the GPU.
pub type Clues = [f64; CLUES];

/// The trend of one GPU.
#[derive(Clone, Debug, Default)]
pub(super) struct Trend {
    at_ms: u64,
    corrected: Growth,
    rows: Growth,
    replays: Growth,
    links: Growth,
    /// Degrees above its peers within an hour and within a day, once it had any: some places are always hotter.
    hotter: Option<(f64, f64)>,
    /// Percent below the clocks of its peers.
    slower: f64,
    /// Percent of the time in which hardware held its clocks down.
    held_down: f64,
    /// Milliseconds that a look takes longer than at the node's other GPUs: a busy host is no GPU's fault.
    look_ms: f64,
}

/// How a counter grew.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    last: Option<u64>,
    hour: f64,
    day: f64,
    /// Spells with growth within a day, and the number of the last one.
    spells: f64,
    spell: u64,
}

/// What GPUs under the same load show at the moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Peers {
    pub(super) temp_c: f64,
    pub(super) sm_mhz: f64,
}

impl Trend {
    /// Takes a reading. `peers` are absent while it has none that do the same as it does; `usual_look_us` is what a look at
    /// the node's other GPUs takes.
    pub(super) fn take(
        &mut self,
        digest: &GpuDigest,
        peers: Option<Peers>,
        usual_look_us: Option<f64>,
    ) {
        let passed_ms = match self.at_ms {
            0 => 0.0,
            at_ms => digest.at_ms.saturating_sub(at_ms) as f64,
        };
        self.at_ms = digest.at_ms;
        let spell = digest.at_ms / SPELL_MS;
        for (growth, now) in [
            (&mut self.corrected, digest.ecc_corrected),
            (&mut self.rows, digest.rows_replaced),
            (&mut self.replays, digest.pcie_replays),
            (&mut self.links, digest.nvlink_errors),
        ] {
            growth.take(now, passed_ms, spell);
        }
        let in_an_hour = 1.0 - kept(passed_ms, HOUR_MS);
        let near = |mean: &mut f64, now: f64, pace: f64| *mean += (now - *mean) * pace;
        if let (Some(peers), Some(temp_c), Some(mhz)) = (peers, digest.temp_c, digest.sm_mhz) {
            let above_c = temp_c as f64 - peers.temp_c;
            let (hotter, usually) = self.hotter.get_or_insert((above_c, above_c));
            near(hotter, above_c, in_an_hour);
            near(usually, above_c, 1.0 - kept(passed_ms, DAY_MS));
            let slower = 100.0 * (1.0 - mhz as f64 / peers.sm_mhz.max(1.0));
            near(&mut self.slower, slower, in_an_hour);
        }
        if let Some(throttle) = digest.throttle {
            let held_down = if throttle & HARDWARE_SLOWDOWN != 0 {
                100.0
            } else {
                0.0
            };
            near(&mut self.held_down, held_down, in_an_hour);
        }
        if let (Some(took_us), Some(usual_us)) = (digest.took_us, usual_look_us) {
            let longer_ms = (took_us as f64 - usual_us) / 1_000.0;
            near(&mut self.look_ms, longer_ms, in_an_hour);
        }
    }

    /// What speaks against the GPU, with the errors that its driver announced within a day and that are not a program's.
    pub(super) fn clues(&self, errors: usize) -> Clues {
        let corrected = &self.corrected;
        let clues = [
            corrected.hour,
            corrected.spells,
            corrected.spells * corrected.rise(),
            self.rows.day,
            self.replays.hour,
            self.replays.spells,
            self.links.hour,
            self.links.spells,
            errors as f64,
            self.hotter
                .map_or(0.0, |(hotter, usually)| hotter - usually),
            self.held_down,
            self.slower,
            self.look_ms,
        ];
        clues.map(|clue| clue.max(0.0))
    }

    /// Percent below the clocks of GPUs under the same load, within about an hour of such load.
    pub(super) fn slower_pct(&self) -> f64 {
        self.slower
    }
}

impl Growth {
    fn take(&mut self, now: Option<u64>, passed_ms: f64, spell: u64) {
        // A counter that begins anew with its driver has not grown.
        let grown = match (now, self.last) {
            (Some(now), Some(last)) => now.saturating_sub(last) as f64,
            _ => 0.0,
        };
        self.last = now.or(self.last);
        let a_day = kept(passed_ms, DAY_MS);
        self.hour = self.hour * kept(passed_ms, HOUR_MS) + grown;
        self.day = self.day * a_day + grown;
        self.spells *= a_day;
        if grown > 0.0 && spell != self.spell {
            self.spells += 1.0;
            self.spell = spell;
        }
    }

    /// Part of the last hour's growth that is more than a usual hour of the day.
    fn rise(&self) -> f64 {
        let usual = self.day * (HOUR_MS / DAY_MS);
        ((self.hour - usual) / (self.hour + 1.0)).max(0.0)
    }
}

/// What is left of a sum after some time: e to the power of -passed / pace, to the second order, so that it is the same to
/// the bit on every machine.
fn kept(passed_ms: f64, pace_ms: f64) -> f64 {
    let x = passed_ms / pace_ms;
    1.0 / (1.0 + x + 0.5 * x * x)
}
