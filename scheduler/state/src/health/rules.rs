//! Which evidence may take hardware out of service.
//!
//! Hard evidence always does: a fatal Xid, a lost GPU, uncorrected memory errors, a failed row remapping, the driver's advice to drain.
//! Healthy machines show the other signs too, so those only warn, unless the operator says otherwise.

use std::collections::BTreeSet;

use berth_types::{Evidence, Sign};

use super::record::forecast_text;

/// The name of the soft sign of InfiniBand ports that have gone down.
pub const INFINIBAND: &str = "infiniband";
const FORECAST: &str = "forecast";

const SOFT: [(Sign, &str); 11] = [
    (Sign::CorrectedErrors, "corrected_errors"),
    (Sign::RowsPending, "rows_pending"),
    (Sign::PcieWidth, "pcie_width"),
    (Sign::PcieReplays, "pcie_replays"),
    (Sign::NvlinkDown, "nvlink_down"),
    (Sign::NvlinkErrors, "nvlink_errors"),
    (Sign::Hot, "temperature"),
    (Sign::Slowed, "hardware_slowdown"),
    (Sign::SlowToAnswer, "slow_driver"),
    (Sign::SlowerThanPeers, "slower_than_peers"),
    (Sign::SlowsJobs, "stragglers"),
];

/// What the operator has said about soft signs, by [name](Rules::names).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// These count like hard evidence.
    pub quarantine_on: BTreeSet<&'static str>,
    /// These do not even warn.
    pub ignore: BTreeSet<&'static str>,
}

impl Rules {
    /// The names of all soft signs.
    pub fn names() -> impl Iterator<Item = &'static str> {
        (SOFT.iter().map(|(_, name)| *name)).chain([FORECAST, INFINIBAND])
    }

    /// Every sign counts like hard evidence.
    pub fn strict() -> Self {
        Self {
            quarantine_on: Self::names().collect(),
            ignore: BTreeSet::new(),
        }
    }

    /// What goes into the log for a piece of evidence, if anything.
    pub fn weigh(&self, evidence: Evidence) -> Option<Evidence> {
        let (name, text) = match &evidence {
            Evidence::Forecast { per_mille, text } => (FORECAST, forecast_text(*per_mille, text)),
            Evidence::Sign { sign, text, .. }
                if let Some((_, name)) = SOFT.iter().find(|(soft, _)| soft == sign) =>
            {
                (*name, text.clone())
            }
            _ => return Some(evidence),
        };
        match self.quarantine_on.contains(name) {
            true => Some(evidence),
            false => (!self.ignore.contains(name)).then_some(Evidence::Warning { text }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sign(sign: Sign) -> Evidence {
        Evidence::Sign {
            sign,
            points: 1_000,
            text: "seen".into(),
        }
    }

    #[test]
    fn soft_signs_warn_unless_the_operator_says_otherwise() {
        let rules = Rules {
            quarantine_on: ["temperature"].into(),
            ignore: ["pcie_replays"].into(),
        };
        let text = "seen".into();
        assert_eq!(
            rules.weigh(sign(Sign::PcieWidth)),
            Some(Evidence::Warning { text })
        );
        assert_eq!(rules.weigh(sign(Sign::PcieReplays)), None);
        assert_eq!(rules.weigh(sign(Sign::Hot)), Some(sign(Sign::Hot)));
    }

    #[test]
    fn hard_evidence_cannot_be_ignored() {
        let deaf = Rules {
            ignore: Rules::names().collect(),
            ..Rules::default()
        };
        let xid = Evidence::Xid { xid: 79, at_ms: 1 };
        for evidence in [xid, sign(Sign::DrainAdvised)] {
            assert_eq!(deaf.weigh(evidence.clone()), Some(evidence));
        }
    }
}
