//! The fence against stale leaders: an agent obeys one cluster, and rejects directives older than the newest that it
//! has accepted.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Identifies the newest accepted directive. Persisted across agent restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The cluster; 0 before the first directive.
    pub cluster_id: u64,
    /// The leader's term.
    pub term: u64,
    /// The leader's applied index.
    pub applied: u64,
}

/// Why a directive or launch was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DirectiveRejection {
    #[error("directive from cluster {actual:#x}, but this agent serves cluster {expected:#x}")]
    OtherCluster { expected: u64, actual: u64 },
    /// A newer directive was already accepted.
    #[error(
        "directive of term {term}, index {applied} is older than term {seen_term}, index {seen_applied}"
    )]
    Stale {
        term: u64,
        applied: u64,
        /// Newest term accepted.
        seen_term: u64,
        /// Newest index accepted in that term.
        seen_applied: u64,
    },
    /// The agent is at its limit of tasks and exit records.
    #[error("the node already holds {held} tasks and records")]
    TooManyTasks { held: usize },
}

impl Fence {
    /// Returns the fence after accepting a directive, or the reason to reject it.
    pub fn advance(
        self,
        cluster_id: u64,
        term: u64,
        applied: u64,
    ) -> Result<Fence, DirectiveRejection> {
        if self.cluster_id != 0 && self.cluster_id != cluster_id {
            return Err(DirectiveRejection::OtherCluster {
                expected: self.cluster_id,
                actual: cluster_id,
            });
        }
        if (term, applied) < (self.term, self.applied) {
            return Err(DirectiveRejection::Stale {
                term,
                applied,
                seen_term: self.term,
                seen_applied: self.applied,
            });
        }
        Ok(Fence {
            cluster_id,
            term,
            applied,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_and_foreign_directives_are_refused() {
        let fence_at = |term, applied| Fence {
            cluster_id: 7,
            term,
            applied,
        };
        let fence = Fence::default().advance(7, 3, 10).unwrap();
        assert_eq!(fence, fence_at(3, 10));

        // A repeat is accepted, and so is a lower index in a newer term.
        assert_eq!(fence.advance(7, 3, 10), Ok(fence_at(3, 10)));
        assert_eq!(fence.advance(7, 4, 2), Ok(fence_at(4, 2)));

        assert!(matches!(
            fence.advance(7, 3, 9),
            Err(DirectiveRejection::Stale { .. })
        ));
        assert!(matches!(
            fence.advance(7, 2, 99),
            Err(DirectiveRejection::Stale { .. })
        ));
        assert!(matches!(
            fence.advance(8, 9, 99),
            Err(DirectiveRejection::OtherCluster { .. })
        ));
    }
}
