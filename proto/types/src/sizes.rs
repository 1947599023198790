//! The numbers of workers that a group can run with.

use std::fmt::Display;

use crate::validation::ErrorList;
use crate::{GroupSpec, ValidationError};

/// Maximum length of `GroupSpec::sizes`.
pub const MAX_SIZES: usize = 256;

impl GroupSpec {
    /// True if the group can run with this number of workers.
    pub fn supports_size(&self, workers: u32) -> bool {
        (self.min_workers..=self.max_workers).contains(&workers)
            && (self.sizes.is_empty() || self.sizes.contains(&workers))
    }

    /// The largest listed size up to `workers`, or `workers` itself if there is none.
    pub fn round_down(&self, workers: u32) -> u32 {
        let below = self.sizes.iter().rfind(|size| **size <= workers);
        below.copied().unwrap_or(workers)
    }

    pub(crate) fn validate_sizes(&self, path: impl Display, errors: &mut Vec<ValidationError>) {
        if self.min_workers == 0 {
            errors.reject(format!("{path}.min_workers"), "0 workers", "at least 1");
        }
        if self.max_workers < self.min_workers {
            let problem = format!(
                "{} is less than min_workers {}",
                self.max_workers, self.min_workers
            );
            errors.reject(
                format!("{path}.max_workers"),
                problem,
                "raise it or lower min_workers",
            );
        }
        if !self.sizes.is_empty() {
            self.validate_size_list(&format!("{path}.sizes"), errors);
        }
    }

    /// Reports only the first problem of `sizes`.
    fn validate_size_list(&self, field: &str, errors: &mut Vec<ValidationError>) {
        let bounds = [self.min_workers, self.max_workers];
        if self.sizes.len() > MAX_SIZES {
            let problem = format!("{} sizes", self.sizes.len());
            errors.reject(field, problem, format!("at most {MAX_SIZES}"));
        } else if self.sizes.contains(&0) || !self.sizes.is_sorted_by(|a, b| a < b) {
            let hint = "list numbers of workers from 1 up, in ascending order";
            errors.reject(field, format!("{:?}", self.sizes), hint);
        } else if self.layout.is_some() {
            errors.reject(field, "given beside `layout`", "drop one of them");
        } else if let Some(unlisted) = bounds.iter().find(|size| !self.sizes.contains(size)) {
            let problem = format!("{:?} does not list {unlisted} workers", self.sizes);
            errors.reject(field, problem, "ask for listed sizes, or add this one");
        }
    }
}
