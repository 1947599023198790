//! Forecasts: which GPUs will probably fail soon, and which are slower than their peers, by the trend of their readings.
//!
//! ```text
//!  readings --> trend --> clues --> model --> "will probably fail soon": what runs there moves at its next checkpoint
//!                 ^
//!  GPUs under the same load --> "slower than its peers": the same
//! ```
//!
//! Most failures announce nothing, so this spares some of them and replaces no checkpoint. What is out of service is not
//! watched, and its trend begins anew when it is back.
//!
//! - `trend`: what is remembered of a GPU;
//! - [`model`]: what that weighs, and where the numbers come from.

pub mod model;
mod trend;

use std::collections::BTreeMap;

use berth_types::{Evidence, Finding, GpuCondition, GpuDigest, Sign};

use super::context::Surroundings;
use model::{CLUES, FITTED, Weights};
pub use trend::Clues;
use trend::{Peers, Trend};

/// Utilisation from which a GPU is at work, in percent.
const AT_WORK_PCT: u64 = 50;
/// Clocks that are lower than those of the peers by so many percent, over an hour of the same work, are no scatter: GPUs of
/// one model differ by 8 % in the mean and 22 % at most (Sinha et al., "Not All GPUs Are Created Equal", SC 2022).
const SLOWER_PCT: f64 = 20.0;
/// Points of that: enough to be left.
const SLOWER_POINTS: u32 = 1_000;
/// Clues that a forecast names at most, and what one must add to the sum for that.
const NAMED: usize = 3;
const WORTH_NAMING: f64 = 0.5;

/// The trends of a node's GPUs.
#[derive(Clone, Debug, Default)]
pub struct Trends {
    newest: BTreeMap<u16, GpuDigest>,
    gpus: BTreeMap<u16, Trend>,
}

impl Trends {
    /// Takes readings.
    pub fn take(&mut self, digests: &[GpuDigest], around: &Surroundings<'_>) {
        self.newest
            .extend(digests.iter().map(|now| (now.gpu, now.clone())));
        for now in digests {
            if !around.is_usable(now.gpu) {
                self.gpus.remove(&now.gpu);
            } else if now.condition == GpuCondition::Answering {
                let peers = self.peers(now, around);
                let usual_look_us = self.usual_look_us(now.gpu);
                let trend = self.gpus.entry(now.gpu).or_default();
                trend.take(now, peers, usual_look_us);
            }
        }
    }

    /// Forgets GPUs beyond so many.
    pub(super) fn trim(&mut self, offered: usize) {
        self.newest.retain(|gpu, _| usize::from(*gpu) < offered);
        self.gpus.retain(|gpu, _| usize::from(*gpu) < offered);
    }

    /// The newest readings, by GPU.
    pub(super) fn newest(&self) -> impl Iterator<Item = &GpuDigest> {
        self.newest.values()
    }

    /// The newest reading of a GPU.
    pub(super) fn last(&self, gpu: u16) -> Option<&GpuDigest> {
        self.newest.get(&gpu)
    }

    /// What speaks against a GPU; `None` if it is not watched.
    pub fn clues(&self, gpu: u16, around: &Surroundings<'_>) -> Option<Clues> {
        let errors = around.errors(gpu, self.newest.get(&gpu)?.at_ms);
        Some(self.gpus.get(&gpu)?.clues(errors))
    }

    /// What follows from the trends of these GPUs. Each thing is said once; then the GPU's trend begins anew.
    pub(super) fn findings(
        &mut self,
        digests: &[GpuDigest],
        around: &Surroundings<'_>,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        for gpu in digests.iter().map(|digest| digest.gpu) {
            let fails = self.clues(gpu, around).and_then(|clues| forecast(&clues));
            let evidence = fails.or_else(|| slower(self.gpus.get(&gpu)?));
            if let Some(evidence) = evidence {
                self.gpus.remove(&gpu);
                let gpu = Some(gpu);
                findings.push(Finding { gpu, evidence });
            }
        }
        findings
    }

    /// What a look at the other GPUs takes.
    fn usual_look_us(&self, gpu: u16) -> Option<f64> {
        let others = self.newest.values().filter(|other| other.gpu != gpu);
        let mut looks: Vec<u64> = others.filter_map(|other| other.took_us).collect();
        median(&mut looks)
    }

    /// What GPUs under the same load show, if this one is at work.
    fn peers(&self, now: &GpuDigest, around: &Surroundings<'_>) -> Option<Peers> {
        let at_work = |digest: &GpuDigest| digest.util_pct.is_some_and(|pct| pct >= AT_WORK_PCT);
        if !at_work(now) {
            return None;
        }
        let peers = self.newest.values();
        let peers = peers.filter(|other| at_work(other) && around.are_peers(now.gpu, other.gpu));
        let (mut temps, mut clocks) = (Vec::new(), Vec::new());
        for peer in peers {
            temps.extend(peer.temp_c);
            clocks.extend(peer.sm_mhz);
        }
        Some(Peers {
            temp_c: median(&mut temps)?,
            sm_mhz: median(&mut clocks)?,
        })
    }
}

fn median(values: &mut [u64]) -> Option<f64> {
    values.sort_unstable();
    let middle = values.len() / 2;
    let upper = *values.get(middle)? as f64;
    let lower = *values.get((values.len() - 1) / 2)? as f64;
    Some(0.5 * (lower + upper))
}

fn forecast(clues: &Clues) -> Option<Evidence> {
    let weights: &Weights = &FITTED;
    let sum = weights.sum(clues);
    if sum < weights.threshold {
        return None;
    }
    let mut parts: Vec<(f64, usize)> = weights.parts(clues).into_iter().zip(0..).collect();
    parts.sort_by(|one, other| other.0.total_cmp(&one.0));
    let named = parts
        .iter()
        .take(NAMED)
        .filter(|(part, _)| *part >= WORTH_NAMING);
    let named = named.map(|(_, at)| format!("{:.0} {}", clues[*at].ceil(), CLUES[*at].what));
    let per_mille: f64 = 1_000.0 / (1.0 + (-sum).exp());
    Some(Evidence::Forecast {
        per_mille: per_mille.round() as u32,
        text: named.collect::<Vec<_>>().join(", "),
    })
}

fn slower(trend: &Trend) -> Option<Evidence> {
    let slower = trend.slower_pct();
    (slower >= SLOWER_PCT).then(|| Evidence::Sign {
        sign: Sign::SlowerThanPeers,
        points: SLOWER_POINTS,
        text: format!("clocks {slower:.0} % below those of GPUs under the same load"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_types::{GpuInfo, JobId};

    const MINUTE_MS: u64 = 60_000;

    /// Feeds a reading a minute for some hours, and returns what was found first, and after how many minutes.
    fn watch(
        around: &Surroundings<'_>,
        hours: u64,
        read: impl Fn(u64) -> Vec<GpuDigest>,
    ) -> Option<(u64, Finding)> {
        let mut trends = Trends::default();
        (1..hours * 60).find_map(|minute| {
            let mut digests = read(minute);
            for (digest, gpu) in digests.iter_mut().zip(0..) {
                digest.gpu = gpu;
                digest.at_ms = minute * MINUTE_MS;
                digest.condition = GpuCondition::Answering;
            }
            trends.take(&digests, around);
            let found = trends.findings(&digests, around).into_iter().next();
            found.map(|finding| (minute, finding))
        })
    }

    fn memory(corrected: u64, rows: u64) -> Vec<GpuDigest> {
        vec![GpuDigest {
            ecc_corrected: Some(corrected),
            rows_replaced: Some(rows),
            ..GpuDigest::default()
        }]
    }

    #[test]
    fn memory_that_gets_worse_is_foreseen_and_harmless_errors_are_not() {
        let around = Surroundings::default();
        let worse = |minute: u64| memory(minute * minute / 60, minute / 120);
        let (_, finding) = watch(&around, 24, worse).expect("it is plain to see");
        let Evidence::Forecast { per_mille, text } = finding.evidence else {
            panic!("{finding:?}")
        };
        assert!(
            per_mille > 0 && text.contains("memory"),
            "{per_mille} {text}"
        );
        let trickle = |minute: u64| memory(minute / 10, 3);
        assert_eq!(watch(&around, 24 * 7, trickle), None);
        let burst = |minute: u64| memory(if minute > 100 { 3_000 } else { 0 }, 0);
        assert_eq!(watch(&around, 24, burst), None);
        let new_driver = |minute: u64| memory(1_000_000 / minute, 0);
        assert_eq!(watch(&around, 24, new_driver), None, "counters begin anew");
    }

    #[test]
    fn a_gpu_is_slow_beside_those_that_do_the_same_work() {
        let gpu = GpuInfo {
            uuid: String::new(),
            model: "h100".into(),
            mem_bytes: 0,
            nvlink_group: 0,
            numa: 0,
        };
        let gpus = vec![gpu; 4];
        let together = |jobs: [u64; 4]| Surroundings {
            record: None,
            gpus: &gpus,
            jobs: (0..)
                .zip(jobs)
                .map(|(gpu, job)| (gpu, [JobId(job)].into()))
                .collect(),
        };
        let read = |mhz: u64| {
            move |_: u64| {
                let at = |sm_mhz| GpuDigest {
                    util_pct: Some(99),
                    temp_c: Some(60),
                    sm_mhz: Some(sm_mhz),
                    ..GpuDigest::default()
                };
                vec![at(1_980), at(1_980), at(mhz), at(1_965)]
            }
        };
        let (minute, finding) = watch(&together([1; 4]), 6, read(1_400)).expect("it is slow");
        assert_eq!(finding.gpu, Some(2));
        assert!((30..120).contains(&minute), "after {minute} minutes");
        let sign = matches!(
            finding.evidence,
            Evidence::Sign {
                sign: Sign::SlowerThanPeers,
                ..
            }
        );
        assert!(sign, "{finding:?}");
        assert_eq!(watch(&together([1; 4]), 24, read(1_800)), None, "scatter");
        let alone = together([1, 1, 2, 1]);
        assert_eq!(watch(&alone, 24, read(1_400)), None, "other work");
    }
}
