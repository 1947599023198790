//! What readings give away, at whoever watches them: the leader, or the simulator.
//!
//! Compares each reading with the one before. What holds on (a GPU that is lost) is told once when it begins and once when
//! it ends, and again to a new leader, which the record ignores; what counts (errors) is told by its growth. What takes hours
//! to show is [`forecast`](super::forecast)'s.

use std::collections::BTreeMap;

use berth_types::{Evidence, Finding, GpuAdvice, GpuCondition, GpuDigest, Outage, Sign};

use super::context::Surroundings;
use super::forecast::Trends;
use super::record::TOO_MUCH_POINTS;

/// NVML's reasons for lower clocks that hardware gives: slow-down, heat, power brake
/// (`nvmlClocksEventReasonHwSlowdown`, `…HwThermalSlowdown`, `…HwPowerBrakeSlowdown`).
pub(super) const HARDWARE_SLOWDOWN: u64 = 0x8 | 0x40 | 0x80;

/// Share of its speed that hardware leaves a GPU: 1 unless it holds the clocks down for heat or power.
pub fn pace(digest: &GpuDigest) -> f64 {
    let bits = digest.throttle.unwrap_or(0);
    match (digest.sm_mhz, digest.max_sm_mhz) {
        (Some(now), Some(most @ 1..)) if bits & HARDWARE_SLOWDOWN != 0 => {
            (now as f64 / most as f64).min(1.0)
        }
        _ => 1.0,
    }
}

/// The same sign is told again after this.
const TELL_AGAIN_MS: u64 = 600_000;
/// Who was occupied is free once nobody was seen there for so long; agents need 10 s to tell.
const FREE_FOR_MS: u64 = 15_000;
/// A sign that lasts is told once it was seen this many times in a row, so that a spike says nothing.
const LASTING: u32 = 3;
/// Corrected memory errors a second that are a storm.
const STORM: u64 = 200;
/// PCIe replays a second that are many.
const REPLAYS: u64 = 20;
/// NVLink errors a second that are many.
const LINK_ERRORS: u64 = 20;
/// A look that takes longer is slow; most take a few milliseconds.
const SLOW_LOOK_US: u64 = 1_000_000;

/// What is known of a node's GPUs from earlier readings.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    gpus: BTreeMap<u16, Seen>,
    trends: Trends,
}

#[derive(Clone, Debug, Default)]
struct Seen {
    lasting: BTreeMap<Sign, u32>,
    told: BTreeMap<Sign, u64>,
    /// It was occupied and nobody has been there since then, by the node's clock.
    free_since_ms: Option<u64>,
    /// Most PCIe lanes that it has used. Many healthy slots have fewer than the card.
    most_lanes: u64,
}

impl Watch {
    /// Newest readings, by GPU.
    pub fn newest(&self) -> impl Iterator<Item = &GpuDigest> {
        self.trends.newest()
    }

    /// Forgets GPUs beyond so many: the node no longer offers them.
    pub fn trim(&mut self, offered: usize) {
        self.gpus.retain(|gpu, _| usize::from(*gpu) < offered);
        self.trends.trim(offered);
    }

    /// Takes readings of a node's GPUs.
    pub fn take(&mut self, digests: &[GpuDigest], around: &Surroundings<'_>) -> Vec<Finding> {
        let mut findings = Vec::new();
        for digest in digests {
            let seen = self.gpus.entry(digest.gpu).or_default();
            let out = outage(digest);
            let known = around.outage(digest.gpu);
            match (out, &digest.occupied) {
                (Some(Outage::Unresponsive), Some(why)) if known != out => {
                    let text = why.clone();
                    findings.push(finding(digest.gpu, Evidence::DriverError { text }));
                }
                (Some(outage), _) if known != Some(outage) => {
                    findings.push(finding(digest.gpu, Evidence::Out(outage)));
                }
                (Some(_), _) => {}
                (None, Some(why)) if around.is_usable(digest.gpu) => {
                    let text = why.clone();
                    findings.push(finding(digest.gpu, Evidence::Occupied { text }));
                }
                (None, Some(_)) if known == Some(Outage::Occupied) => seen.free_since_ms = None,
                // An agent that has just started, or that looks anew, does not know yet who is there.
                (None, None)
                    if known == Some(Outage::Occupied) && !seen.is_free_for_long(digest) => {}
                (None, _) if known.is_some() && digest.condition == GpuCondition::Answering => {
                    findings.push(finding(digest.gpu, Evidence::Back));
                }
                (None, _) => {}
            }
            if out.is_none() {
                let last = self.trends.last(digest.gpu).cloned().unwrap_or_default();
                let signs = seen.signs(&last, digest);
                findings.extend(signs.into_iter().map(|e| finding(digest.gpu, e)));
            }
        }
        self.trends.take(digests, around);
        findings.extend(self.trends.findings(digests, around));
        findings
    }
}

fn advice(digest: &GpuDigest) -> GpuAdvice {
    GpuAdvice::of(digest.recovery_action.unwrap_or(0))
}

fn outage(digest: &GpuDigest) -> Option<Outage> {
    match digest.condition {
        GpuCondition::ResetRequired if advice(digest) == GpuAdvice::RestartMachine => {
            Some(Outage::RestartRequired)
        }
        GpuCondition::Unknown | GpuCondition::Answering => None,
        GpuCondition::Unresponsive => Some(Outage::Unresponsive),
        GpuCondition::Lost => Some(Outage::Lost),
        GpuCondition::ResetRequired => Some(Outage::ResetRequired),
    }
}

fn finding(gpu: u16, evidence: Evidence) -> Finding {
    Finding {
        gpu: Some(gpu),
        evidence,
    }
}

impl Seen {
    fn is_free_for_long(&mut self, now: &GpuDigest) -> bool {
        let since_ms = *self.free_since_ms.get_or_insert(now.at_ms);
        let is_long = now.at_ms.saturating_sub(since_ms) >= FREE_FOR_MS;
        self.free_since_ms.take_if(|_| is_long);
        is_long
    }

    fn signs(&mut self, last: &GpuDigest, now: &GpuDigest) -> Vec<Evidence> {
        let mut found: Vec<(Sign, u32, String)> = Vec::new();
        // Without an earlier reading nothing has grown.
        let grown = |now: Option<u64>, before: Option<u64>| match (now, before) {
            (Some(now), Some(before)) => now.saturating_sub(before),
            _ => 0,
        };
        let passed_s = now.at_ms.saturating_sub(last.at_ms).max(1_000) / 1_000;
        let a_second = |now, before| grown(now, before) / passed_s;
        let errors = grown(now.ecc_uncorrected, last.ecc_uncorrected);
        if errors > 0 {
            let text = format!("{errors} more memory errors that were not corrected");
            found.push((Sign::UncorrectedErrors, 500, text));
        }
        let errors = a_second(now.ecc_corrected, last.ecc_corrected);
        if errors >= STORM {
            let text = format!("{errors} memory errors corrected a second");
            found.push((Sign::CorrectedErrors, 200, text));
        }
        let errors = a_second(now.pcie_replays, last.pcie_replays);
        if errors >= REPLAYS {
            let text = format!("{errors} PCIe packets sent again a second");
            found.push((Sign::PcieReplays, 200, text));
        }
        let errors = a_second(now.nvlink_errors, last.nvlink_errors);
        if errors >= LINK_ERRORS {
            let text = format!("{errors} NVLink errors a second");
            found.push((Sign::NvlinkErrors, 200, text));
        }
        found.extend(self.lasting(now));
        let mut told = |sign: Sign| {
            let before = self.told.get(&sign).copied();
            let is_due = before.is_none_or(|at| now.at_ms >= at.saturating_add(TELL_AGAIN_MS));
            if is_due {
                self.told.insert(sign, now.at_ms);
            }
            is_due
        };
        found.retain(|(sign, _, _)| told(*sign));
        let evidence = found.into_iter();
        evidence
            .map(|(sign, points, text)| Evidence::Sign { sign, points, text })
            .collect()
    }

    /// Signs that hold on.
    fn lasting(&mut self, now: &GpuDigest) -> Vec<(Sign, u32, String)> {
        let mut found = Vec::new();
        if now.rows_failed == Some(1) {
            let text = "no rows of memory are left to replace a bad one";
            found.push((Sign::RowsFailed, 1_000, text.to_owned()));
        }
        if now.rows_pending == Some(1) {
            let text = "a row of memory is replaced at the next reset";
            found.push((Sign::RowsPending, 300, text.to_owned()));
        }
        if advice(now) == GpuAdvice::Drain {
            let text = "its driver advises to give it nothing new, and then to reset it";
            found.push((Sign::DrainAdvised, TOO_MUCH_POINTS, text.to_owned()));
        }
        self.most_lanes = self.most_lanes.max(now.pcie_width.unwrap_or(0));
        // An idle card may give up lanes to save power.
        if let Some(width) = now.pcie_width.filter(|_| now.util_pct != Some(0))
            && width < self.most_lanes
        {
            let text = format!("{width} of {} PCIe lanes in use", self.most_lanes);
            found.push((Sign::PcieWidth, 300, text));
        }
        if let (Some(up), Some(links)) = (now.nvlinks_up, now.nvlinks)
            && up < links
        {
            let text = format!("{} of {links} NVLinks are down", links - up);
            found.push((Sign::NvlinkDown, 500, text));
        }
        if let (Some(temp), Some(limit)) = (now.temp_c, now.slowdown_temp_c)
            && temp >= limit
        {
            let text = format!("{temp} °C; it slows down from {limit} °C on");
            found.push((Sign::Hot, 100, text));
        }
        if now
            .throttle
            .is_some_and(|bits| bits & HARDWARE_SLOWDOWN != 0)
        {
            let text = "hardware holds its clocks down".to_owned();
            found.push((Sign::Slowed, 200, text));
        }
        if now.took_us.is_some_and(|us| us >= SLOW_LOOK_US) {
            let text = "looking at it takes more than a second".to_owned();
            found.push((Sign::SlowToAnswer, 100, text));
        }
        let present: Vec<Sign> = found.iter().map(|(sign, _, _)| *sign).collect();
        self.lasting.retain(|sign, _| present.contains(sign));
        found.retain(|(sign, _, _)| {
            let times = self.lasting.entry(*sign).or_insert(0);
            *times = times.saturating_add(1);
            *times >= LASTING
        });
        found
    }
}
