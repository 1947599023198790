//! What keeps this node from a leader: told once, and then rarely, however often it is tried.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A leader that dies is replaced in less; nobody needs to hear of that.
const GRACE: Duration = Duration::from_secs(5);
/// The same reason is told again after this.
const TELL_AGAIN: Duration = Duration::from_secs(600);
/// Most different reasons that are remembered.
const MAX_REASONS: usize = 16;

/// Since when no leader has taken this node, and what was said of it.
#[derive(Debug, Default)]
pub(crate) struct Complaint {
    since: Option<Instant>,
    told: BTreeMap<String, Instant>,
}

impl Complaint {
    /// A master was tried in vain. True if that is told.
    pub(crate) fn failed(&mut self, now: Instant, address: &str, why: &str) -> bool {
        let since = *self.since.get_or_insert(now);
        let is_known = |at: &Instant| now < *at + TELL_AGAIN;
        if now < since + GRACE || self.told.get(why).is_some_and(is_known) {
            return false;
        }
        if self.told.len() >= MAX_REASONS {
            self.told.clear();
        }
        self.told.insert(why.to_owned(), now);
        tracing::warn!(
            address,
            why,
            for_s = (now - since).as_secs(),
            "no leader takes this node: its tasks go on, and it gets no new ones"
        );
        true
    }

    /// A leader talks to this node.
    pub(crate) fn over(&mut self) {
        let since = self.since.take();
        if !std::mem::take(&mut self.told).is_empty()
            && let Some(since) = since
        {
            let for_s = since.elapsed().as_secs();
            tracing::info!(for_s, "a leader takes this node again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_told_once_and_then_rarely() {
        let mut complaint = Complaint::default();
        let start = Instant::now();
        let mut told = Vec::new();
        // Two masters, tried ten times a second for 20 minutes.
        for tenth in 0..12_000 {
            let now = start + Duration::from_millis(tenth * 100);
            for why in ["refused", "expired"] {
                if complaint.failed(now, "a:1", why) {
                    told.push((tenth / 10, why));
                }
            }
        }
        let expected = [5, 605].map(|second| [(second, "refused"), (second, "expired")]);
        assert_eq!(told, expected.concat());
        complaint.over();
        let later = start + Duration::from_secs(1_300);
        assert!(!complaint.failed(later, "a:1", "refused"), "it may pass");
        assert!(complaint.failed(later + GRACE, "a:1", "refused"));
    }
}
