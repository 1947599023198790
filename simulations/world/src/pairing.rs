//! Any policy, with every pair that may share its GPUs: no driver reads the GPUs of this world, so no policy would pair jobs itself.

use berth_planner::policy::{Action, Foreseen, Note, Policy, Proposal, ProposedBundle, View};
use rand_chacha::ChaCha8Rng;

/// In one of so many rounds, pairs are parted.
const PARTED_EVERY: u64 = 16;

/// See the [module](self).
pub(crate) struct Pairing<'p>(pub(crate) &'p mut dyn Policy);

impl Policy for Pairing<'_> {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        let (mut proposal, state) = (self.0.propose(view, rng), &view.state);
        let waiting = state.pending.iter().filter_map(|key| state.job(key.job));
        let shares = waiting.filter_map(|guest| {
            let host = state
                .active_jobs()
                .find(|host| state.may_start_beside(guest, host))?;
            Some(Action::Share {
                job: guest.id,
                beside: host.id,
            })
        });
        let paired = state.active_jobs().filter(|job| {
            view.round.is_multiple_of(PARTED_EVERY) && state.neighbour(job).is_some()
        });
        let actions = shares.chain(paired.map(|job| Action::Part(job.id)));
        let bundles = actions.map(|action| ProposedBundle {
            actions: vec![action],
            score: 0.0,
            reason: "a pair".into(),
        });
        proposal.bundles.splice(..0, bundles);
        proposal
    }

    fn set_duty(&mut self, duty: berth_planner::policy::Duty) {
        self.0.set_duty(duty);
    }

    fn recall(&mut self, notes: &berth_planner::Notes) {
        self.0.recall(notes);
    }

    fn note(&mut self, news: &mut Vec<Note>) -> bool {
        self.0.note(news)
    }

    fn foresee(&mut self, view: &View) -> Option<Foreseen> {
        self.0.foresee(view)
    }
}
