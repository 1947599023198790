//! The numbers of workers that a group can run with.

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

    pub(crate) fn validate_sizes(
        &self,
        path: impl std::fmt::Display,
        errors: &mut Vec<ValidationError>,
    ) {
        if self.min_workers == 0 {
            errors.push(ValidationError::new(
                format!("{path}.min_workers"),
                "0 workers",
                "at least 1",
            ));
        }
        if self.max_workers < self.min_workers {
            let problem = format!(
                "{} is less than min_workers {}",
                self.max_workers, self.min_workers
            );
            errors.push(ValidationError::new(
                format!("{path}.max_workers"),
                problem,
                "raise it or lower min_workers",
            ));
        }
        if !self.sizes.is_empty() {
            errors.extend(self.size_list_error(&path.to_string()));
        }
    }

    fn size_list_error(&self, path: &str) -> Option<ValidationError> {
        let field = format!("{path}.sizes");
        if self.sizes.len() > MAX_SIZES {
            let problem = format!("{} sizes", self.sizes.len());
            return Some(ValidationError::new(
                field,
                problem,
                format!("at most {MAX_SIZES}"),
            ));
        }
        if self.sizes.contains(&0) || !self.sizes.is_sorted_by(|a, b| a < b) {
            let hint = "list numbers of workers from 1 up, in ascending order";
            return Some(ValidationError::new(
                field,
                format!("{:?}", self.sizes),
                hint,
            ));
        }
        if self.layout.is_some() {
            return Some(ValidationError::new(
                field,
                "given beside `layout`",
                "drop one of them",
            ));
        }
        let mut bounds = [self.min_workers, self.max_workers].into_iter();
        let unlisted = bounds.find(|size| !self.sizes.contains(size))?;
        let problem = format!("{:?} does not list {unlisted} workers", self.sizes);
        Some(ValidationError::new(
            field,
            problem,
            "ask for listed sizes, or add this one",
        ))
    }
}
