//! What `berth doctor` finds. A node tells it as JSON, one on a line.

use serde::{Deserialize, Serialize};

/// How a check came out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// As it should be.
    Ok,
    /// It could not be looked at.
    Untested,
    /// Some jobs cannot run, or run without a protection.
    Warning,
    /// Common jobs fail.
    Fault,
}

impl Verdict {
    /// For people. JSON keeps the released name `fault`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Untested => "untested",
            Self::Warning => "warning",
            Self::Fault => "error",
        }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// What was checked, such as `driver`.
    pub check: String,
    /// How it came out.
    pub verdict: Verdict,
    /// What was seen.
    pub finding: String,
    /// What to do about it; empty if it is as it should be.
    pub cure: String,
}

impl Diagnosis {
    /// A check that has passed.
    pub fn ok(check: &str, finding: impl Into<String>) -> Self {
        Self::new(check, Verdict::Ok, finding, "")
    }

    /// Any check.
    pub fn new(
        check: &str,
        verdict: Verdict,
        finding: impl Into<String>,
        cure: impl Into<String>,
    ) -> Self {
        Self {
            check: check.to_owned(),
            verdict,
            finding: finding.into(),
            cure: cure.into(),
        }
    }
}

/// The GPUs that a process finds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpusSeen {
    /// How many the machine's PCI bus has.
    #[serde(default)]
    pub on_bus: u32,
    /// How many NVIDIA's library lists.
    pub listed: u32,
    /// How many of those it gives no handle for.
    pub silent: u32,
    /// How many device files can be opened.
    pub open: u32,
    /// Why the library cannot be used.
    pub failure: Option<String>,
}
