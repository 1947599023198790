//! The voters and learners of a Raft group.

use crate::PeerId;

/// Members of the group. Both lists are sorted, free of duplicates, and disjoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub voters: Vec<PeerId>,
    /// Members that receive the log but do not vote.
    pub learners: Vec<PeerId>,
}

/// A change of one member. Only one may be in progress at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a member that receives the log without a vote.
    AddLearner(PeerId),
    /// Turns a learner into a voter.
    Promote(PeerId),
    /// Removes a voter or a learner.
    Remove(PeerId),
}

impl MembershipChange {
    pub fn peer(self) -> PeerId {
        match self {
            Self::AddLearner(id) | Self::Promote(id) | Self::Remove(id) => id,
        }
    }
}

impl Membership {
    pub fn from_voters(voters: impl IntoIterator<Item = PeerId>) -> Membership {
        Membership::new(voters, [])
    }

    /// Sorts and deduplicates both lists.
    pub fn new(
        voters: impl IntoIterator<Item = PeerId>,
        learners: impl IntoIterator<Item = PeerId>,
    ) -> Membership {
        Membership {
            voters: sorted(voters),
            learners: sorted(learners),
        }
    }

    /// A member has an empty membership while it waits to be added to a group.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty() && self.learners.is_empty()
    }

    pub fn contains(&self, id: PeerId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// Every member, voters first.
    pub fn members(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns the membership after `change`, or the reason why the change is invalid.
    pub fn with_change(&self, change: MembershipChange) -> Result<Membership, String> {
        let mut next = self.clone();
        match change {
            MembershipChange::AddLearner(0) => return Err("a member id is never 0".into()),
            MembershipChange::AddLearner(id) if self.contains(id) => {
                return Err(format!("{id} is a member already"));
            }
            MembershipChange::AddLearner(id) => next.learners.push(id),
            MembershipChange::Promote(id) if !self.learners.contains(&id) => {
                return Err(format!("{id} is not a learner"));
            }
            MembershipChange::Promote(id) => {
                next.learners.retain(|learner| *learner != id);
                next.voters.push(id);
            }
            MembershipChange::Remove(id) if !self.contains(id) => {
                return Err(format!("{id} is not a member"));
            }
            MembershipChange::Remove(id) if self.voters == [id] => {
                return Err(format!("{id} is the last voter"));
            }
            MembershipChange::Remove(id) => {
                next.voters.retain(|voter| *voter != id);
                next.learners.retain(|learner| *learner != id);
            }
        }
        next.voters.sort_unstable();
        next.learners.sort_unstable();
        Ok(next)
    }

    /// Checks the type's invariants, for values that come from a peer or from disk.
    pub(crate) fn is_valid(&self) -> bool {
        let Self { voters, learners } = self;
        let is_valid_list = |ids: &[PeerId]| ids.is_sorted_by(|a, b| a < b) && !ids.contains(&0);
        let are_disjoint = learners.iter().all(|id| voters.binary_search(id).is_err());
        let has_only_learners = voters.is_empty() && !learners.is_empty();
        is_valid_list(voters) && is_valid_list(learners) && are_disjoint && !has_only_learners
    }
}

fn sorted(ids: impl IntoIterator<Item = PeerId>) -> Vec<PeerId> {
    let mut ids: Vec<PeerId> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use super::MembershipChange::{AddLearner, Promote, Remove};
    use super::*;

    #[test]
    fn only_valid_changes_apply() {
        let three = Membership::from_voters([3, 1, 2, 2]);
        assert_eq!(three.voters, [1, 2, 3]);
        let with_learner = three.with_change(AddLearner(9)).unwrap();
        assert_eq!(with_learner.learners, [9]);
        assert!(with_learner.with_change(AddLearner(9)).is_err());
        assert!(with_learner.with_change(AddLearner(1)).is_err());
        assert!(three.with_change(AddLearner(0)).is_err());

        let four = with_learner.with_change(Promote(9)).unwrap();
        assert_eq!(four.voters, [1, 2, 3, 9]);
        assert!(four.learners.is_empty());
        assert!(three.with_change(Promote(1)).is_err());

        assert_eq!(four.with_change(Remove(1)).unwrap().voters, [2, 3, 9]);
        assert!(four.with_change(Remove(5)).is_err());
        assert!(Membership::from_voters([1]).with_change(Remove(1)).is_err());
    }

    #[test]
    fn malformed_memberships_are_invalid() {
        assert!(Membership::new([1, 2], [3]).is_valid());
        assert!(Membership::default().is_valid());
        for (voters, learners) in [
            (vec![2, 1], vec![]), // unsorted
            (vec![0, 1], vec![]), // id 0
            (vec![1], vec![1]),   // both voter and learner
            (vec![], vec![1]),    // no voter
        ] {
            assert!(!Membership { voters, learners }.is_valid());
        }
    }
}
