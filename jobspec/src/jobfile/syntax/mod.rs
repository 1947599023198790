//! From the text of a job file to what is written in it: one library for each language, and the same limits for all.

pub(super) mod error;
pub(super) mod json;
mod lenient;
mod lines;
pub(super) mod toml;
pub(super) mod yaml;

#[cfg(test)]
mod tests;
