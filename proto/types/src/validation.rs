//! The error type for validating job files, configurations and requests.

use std::fmt;

/// An invalid field of a document or request. Validators return all errors at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationError {
    /// The field's path, such as `groups[0].resources.gpus`.
    pub field: String,
    pub problem: String,
    /// How to fix the problem; may be empty.
    pub hint: String,
}

impl ValidationError {
    pub fn new(
        field: impl Into<String>,
        problem: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            field: field.into(),
            problem: problem.into(),
            hint: hint.into(),
        }
    }

    /// Prefixes the field's path with `parent`.
    pub fn nested_in(mut self, parent: &str) -> Self {
        self.field = format!("{parent}.{}", self.field);
        self
    }
}

/// Lets validators collect their errors in a `Vec`.
pub(crate) trait ErrorList {
    /// Records that `field` is invalid.
    fn reject(
        &mut self,
        field: impl Into<String>,
        problem: impl Into<String>,
        hint: impl Into<String>,
    );
}

impl ErrorList for Vec<ValidationError> {
    fn reject(
        &mut self,
        field: impl Into<String>,
        problem: impl Into<String>,
        hint: impl Into<String>,
    ) {
        self.push(ValidationError::new(field, problem, hint));
    }
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.problem)?;
        if !self.hint.is_empty() {
            write!(f, " ({})", self.hint)?;
        }
        Ok(())
    }
}
