//! The numbers of workers that a group can run with.

use crate::{Fault, GroupSpec};

/// Longest list of sizes.
pub const MAX_SIZES: usize = 256;

impl GroupSpec {
    /// True if the group can run with so many workers.
    pub fn supports(&self, workers: u32) -> bool {
        (self.min_workers..=self.max_workers).contains(&workers)
            && (self.sizes.is_empty() || self.sizes.contains(&workers))
    }

    /// The largest listed size up to `workers`, or `workers` itself if there is none.
    pub fn round_down(&self, workers: u32) -> u32 {
        let below = self.sizes.iter().rfind(|size| **size <= workers);
        below.copied().unwrap_or(workers)
    }

    pub(crate) fn size_faults(&self, at: impl std::fmt::Display, faults: &mut Vec<Fault>) {
        if self.min_workers == 0 {
            faults.push(Fault::new(
                format!("{at}.min_workers"),
                "0 workers",
                "at least 1",
            ));
        }
        if self.max_workers < self.min_workers {
            let what = format!(
                "{} is less than min_workers {}",
                self.max_workers, self.min_workers
            );
            faults.push(Fault::new(
                format!("{at}.max_workers"),
                what,
                "raise it or lower min_workers",
            ));
        }
        if !self.sizes.is_empty() {
            faults.extend(self.list_fault(&at.to_string()));
        }
    }

    fn list_fault(&self, at: &str) -> Option<Fault> {
        let field = format!("{at}.sizes");
        if self.sizes.len() > MAX_SIZES {
            let what = format!("{} sizes", self.sizes.len());
            return Some(Fault::new(field, what, format!("at most {MAX_SIZES}")));
        }
        if self.sizes.contains(&0) || !self.sizes.is_sorted_by(|a, b| a < b) {
            let hint = "list numbers of workers from 1 up, in ascending order";
            return Some(Fault::new(field, format!("{:?}", self.sizes), hint));
        }
        if self.layout.is_some() {
            return Some(Fault::new(
                field,
                "given beside `layout`",
                "drop one of them",
            ));
        }
        let mut bounds = [self.min_workers, self.max_workers].into_iter();
        let unlisted = bounds.find(|size| !self.sizes.contains(size))?;
        let what = format!("{:?} does not list {unlisted} workers", self.sizes);
        Some(Fault::new(
            field,
            what,
            "ask for listed sizes, or add this one",
        ))
    }
}
