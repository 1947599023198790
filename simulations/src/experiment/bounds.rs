//! Idealised bounds that no real policy could reach. Only `berth-sim` accepts their names.
//!
//! - `alone`: each job on an otherwise empty cluster ([`run_solo`](berth_world::workload_sim::run_solo)).
//! - `sia-true`: `sia` with every job's true speed known from the start, and no limit on its first size.
//! - `sia-oracle`: `sia` with throughput models fitted to all measurements in advance. Gradient noise must still be
//!   observed.

use anyhow::ensure;

use super::lending::LEND_PREFIX;
use super::workload::policy_by_name;
use crate::load::TraceFormat;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdealBound {
    /// Each job has the cluster to itself.
    Alone,
    /// A policy with information that it could not really have.
    Oracle {
        /// The policy, with its settings.
        policy: String,
    },
}

/// The bounds that are variants of `sia`.
const ORACLE_NAMES: [&str; 2] = ["sia-true", "sia-oracle"];

impl IdealBound {
    /// Parses `alone`, or `sia-true` or `sia-oracle` with optional settings of `sia`. Returns `None` for any other
    /// name.
    pub fn from_name(name: &str) -> Option<Self> {
        if name == "alone" {
            return Some(Self::Alone);
        }
        let (base, settings) = name.split_at(name.find(':').unwrap_or(name.len()));
        ORACLE_NAMES.contains(&base).then(|| Self::Oracle {
            policy: format!("sia{settings}"),
        })
    }
}

/// Validates the name of a policy or bound before any input is read.
///
/// # Errors
/// Fails if the name is unknown, a setting is invalid, or the bound does not apply to this format.
pub fn validate_name(name: &str, format: TraceFormat) -> anyhow::Result<()> {
    match IdealBound::from_name(name) {
        None => {
            policy_by_name(name.strip_prefix(LEND_PREFIX).unwrap_or(name))?;
        }
        Some(IdealBound::Alone) => {}
        Some(IdealBound::Oracle { policy }) => {
            policy_by_name(&policy)?;
            ensure!(
                format == TraceFormat::Sia,
                "policy `{name}`: only workloads of the format sia come with true speeds; hint: `sia`, or --format sia"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_parsed_from_names() {
        let oracle = |policy: &str| {
            Some(IdealBound::Oracle {
                policy: policy.to_owned(),
            })
        };
        assert_eq!(IdealBound::from_name("alone"), Some(IdealBound::Alone));
        assert_eq!(IdealBound::from_name("sia-true"), oracle("sia"));
        assert_eq!(
            IdealBound::from_name("sia-oracle:power=-1"),
            oracle("sia:power=-1")
        );
        assert_eq!(IdealBound::from_name("sia"), None);
        assert_eq!(IdealBound::from_name("alone:x=1"), None);
    }

    #[test]
    fn inapplicable_bound_is_rejected() {
        assert!(validate_name("alone", TraceFormat::Helios).is_ok());
        assert!(validate_name("sia-true", TraceFormat::Sia).is_ok());
        assert!(validate_name("sia-true", TraceFormat::Helios).is_err());
        assert!(validate_name("sia-true:x=1", TraceFormat::Sia).is_err());
        assert!(validate_name("alone:x=1", TraceFormat::Sia).is_err());
    }
}
