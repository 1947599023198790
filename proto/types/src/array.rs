//! Job arrays: one job with many elements that differ only in their index and parameters.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::validation::ErrorList;
use crate::{JobId, ValidationError};

/// How many elements of an array are ready to start at a time. A planning round starts fewer than this.
pub const MAX_READY_ELEMENTS: u32 = 1_024;
pub const MAX_ELEMENTS: u64 = 1_000_000;
/// Maximum number of index ranges in one array.
pub const MAX_RANGES: usize = 1_024;

/// The elements of an array.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArraySpec {
    pub indices: IndexRanges,
    /// Maximum number of elements that are placed at a time; 0 means unlimited.
    pub limit: u32,
    /// Parameters that elements receive in addition to their index.
    pub axes: Vec<ParameterAxis>,
    /// No more elements start after this many have failed; 0 means unlimited.
    #[serde(default)]
    pub max_failures: u32,
    /// The original array, if this one reruns some of its elements. Tasks see the original, so they shard the work in
    /// the same way.
    #[serde(default)]
    pub part_of: Option<ArrayIdentity>,
}

/// The id, size and index bounds that an array's tasks see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayIdentity {
    pub id: JobId,
    pub count: u32,
    #[serde(rename = "least")]
    pub min_index: u32,
    #[serde(rename = "most")]
    pub max_index: u32,
}

/// Parameters that vary together. With several axes there is an element for each combination, the last axis varying
/// fastest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParameterAxis {
    pub names: Vec<String>,
    /// Each row has one value per entry of `names`.
    pub rows: Vec<Vec<String>>,
}

/// An ascending set of indices, written as `0-99`, `1,3,7` or `0-20:5`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IndexRanges(Vec<IndexRange>);

/// Every `step`-th number from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IndexRange {
    pub first: u32,
    /// Always `first` plus a multiple of `step`.
    pub last: u32,
    /// At least 1.
    pub step: u32,
}

/// Identifies one element of an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ArrayElement {
    pub array: JobId,
    pub index: u32,
}

impl fmt::Display for ArrayElement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.array, self.index)
    }
}

// Ranges may not be validated yet, so these methods tolerate a step of 0 and reversed bounds.
impl IndexRange {
    fn count(self) -> u64 {
        u64::from(self.last.saturating_sub(self.first) / self.step.max(1)) + 1
    }

    /// How many of the range's numbers precede `index`; `None` if it is not one of them.
    fn position(self, index: u32) -> Option<u32> {
        let step = self.step.max(1);
        let offset = index.checked_sub(self.first)?;
        (index <= self.last && offset.is_multiple_of(step)).then_some(offset / step)
    }
}

impl IndexRanges {
    /// The indices `0..count`.
    pub fn below(count: u32) -> Self {
        match count.checked_sub(1) {
            Some(last) => Self(vec![IndexRange {
                first: 0,
                last,
                step: 1,
            }]),
            None => Self::default(),
        }
    }

    /// `numbers` must be ascending.
    pub fn from_sorted(numbers: impl IntoIterator<Item = u32>) -> Self {
        let singleton = |index| IndexRange {
            first: index,
            last: index,
            step: 1,
        };
        Self(numbers.into_iter().map(singleton).collect()).coalesced()
    }

    /// Wraps ranges without validating them.
    pub fn from_ranges(ranges: Vec<IndexRange>) -> Self {
        Self(ranges)
    }

    /// The ranges in ascending order.
    pub fn ranges(&self) -> &[IndexRange] {
        &self.0
    }

    pub fn len(&self) -> u64 {
        self.0.iter().map(|range| range.count()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The `position`-th smallest index, counting from 0.
    pub fn index_at(&self, position: u32) -> Option<u32> {
        let mut remaining = u64::from(position);
        for range in &self.0 {
            if remaining < range.count() {
                return range
                    .first
                    .checked_add(range.step * u32::try_from(remaining).ok()?);
            }
            remaining -= range.count();
        }
        None
    }

    /// The inverse of `index_at`.
    pub fn position(&self, index: u32) -> Option<u32> {
        let mut before = 0;
        for range in &self.0 {
            if let Some(within) = range.position(index) {
                return u32::try_from(before + u64::from(within)).ok();
            }
            before += range.count();
        }
        None
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let ranges = self.0.iter();
        ranges.flat_map(|range| (range.first..=range.last).step_by(range.step.max(1) as usize))
    }

    /// True if the ranges are well formed, ascending and do not overlap.
    fn is_valid(&self) -> bool {
        let is_well_formed = |r: &IndexRange| r.step > 0 && r.position(r.last).is_some();
        let ascends = |pair: &[IndexRange]| pair[0].last < pair[1].first;
        self.0.iter().all(is_well_formed) && self.0.windows(2).all(ascends)
    }

    /// Merges adjacent ranges.
    fn coalesced(self) -> Self {
        let mut ranges: Vec<IndexRange> = Vec::new();
        for range in self.0 {
            let is_contiguous = range.step == 1 || range.first == range.last;
            if is_contiguous
                && let Some(previous) = ranges.last_mut()
                && previous.step == 1
                && previous.last.checked_add(1) == Some(range.first)
            {
                previous.last = range.last;
            } else {
                ranges.push(range);
            }
        }
        Self(ranges)
    }
}

fn parse_index(text: &str) -> Result<u32, String> {
    let text = text.trim();
    text.parse()
        .map_err(|_| format!("`{}` is no number from 0 on", text.escape_debug()))
}

/// Parses `first[-last][:step]`.
fn parse_range(text: &str) -> Result<IndexRange, String> {
    let (bounds, step) = match text.split_once(':') {
        Some((bounds, step)) => (bounds, parse_index(step)?),
        None => (text, 1),
    };
    if step == 0 {
        return Err("a step of 0".to_owned());
    }
    let (first, end) = bounds.split_once('-').unwrap_or((bounds, bounds));
    let first = parse_index(first)?;
    let end = parse_index(end)?;
    if end < first {
        return Err(format!("`{}` goes down", bounds.trim().escape_debug()));
    }
    // Round the end down to the last index that a step reaches.
    let last = first + (end - first) / step * step;
    Ok(IndexRange { first, last, step })
}

impl FromStr for IndexRanges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut ranges: Vec<_> = text.split(',').map(parse_range).collect::<Result<_, _>>()?;
        ranges.sort_unstable();
        let indices = Self(ranges);
        let count = indices.len();
        if count > MAX_ELEMENTS {
            return Err(format!("{count} elements, and {MAX_ELEMENTS} are the most"));
        }
        if indices.is_valid() {
            return Ok(indices.coalesced());
        }
        // The ranges overlap, so expand and deduplicate them.
        let mut numbers: Vec<u32> = indices.iter().collect();
        numbers.sort_unstable();
        numbers.dedup();
        Ok(Self::from_sorted(numbers))
    }
}

impl fmt::Display for IndexRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, range) in self.0.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            write!(f, "{}", range.first)?;
            if range.last > range.first {
                write!(f, "-{}", range.last)?;
                if range.step > 1 {
                    write!(f, ":{}", range.step)?;
                }
            }
        }
        Ok(())
    }
}

impl ArraySpec {
    /// The identity that tasks see: the original array's for a rerun, otherwise that of array `id`.
    pub fn identity(&self, id: JobId) -> ArrayIdentity {
        let ranges = self.indices.ranges();
        self.part_of.unwrap_or_else(|| ArrayIdentity {
            id,
            count: self.len(),
            min_index: ranges.first().map_or(0, |range| range.first),
            max_index: ranges.last().map_or(0, |range| range.last),
        })
    }

    /// The number of elements.
    pub fn len(&self) -> u32 {
        u32::try_from(self.indices.len()).unwrap_or(u32::MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.indices.is_empty()
    }

    /// How many combinations of parameters there are; `None` without parameters.
    pub fn combinations(&self) -> Option<u64> {
        let rows = self.axes.iter().map(|axis| axis.rows.len() as u64);
        (!self.axes.is_empty()).then(|| rows.fold(1, u64::saturating_mul))
    }

    /// Names and values of an element's parameters, last axis first.
    pub fn parameters(&self, index: u32) -> Vec<(&str, &str)> {
        // The index is a mixed-radix number with one digit per axis.
        let mut remaining = u64::from(index);
        let mut parameters = Vec::new();
        for axis in self.axes.iter().rev() {
            let count = (axis.rows.len() as u64).max(1);
            if let Some(row) = axis.rows.get((remaining % count) as usize) {
                for (name, value) in axis.names.iter().zip(row) {
                    parameters.push((name.as_str(), value.as_str()));
                }
            }
            remaining /= count;
        }
        parameters
    }

    pub fn parameter_map(&self, index: u32) -> BTreeMap<String, String> {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        self.parameters(index).into_iter().map(owned).collect()
    }

    /// Total size of parameter names and values.
    pub fn text_bytes(&self) -> usize {
        let total_len = |texts: &Vec<String>| texts.iter().map(String::len).sum::<usize>();
        let axes = self.axes.iter();
        axes.map(|axis| total_len(&axis.names) + axis.rows.iter().map(total_len).sum::<usize>())
            .sum()
    }

    pub(crate) fn collect_errors(&self, errors: &mut Vec<ValidationError>) {
        let count = self.indices.len();
        let ranges = self.indices.ranges().len();
        if count == 0 || count > MAX_ELEMENTS || ranges > MAX_RANGES || !self.indices.is_valid() {
            let problem = format!("{count} elements in {ranges} ranges");
            let hint = format!(
                "ascending ranges such as `0-99` or `1,3,7`, with 1 to {MAX_ELEMENTS} elements in at most {MAX_RANGES} ranges"
            );
            errors.reject("array", problem, hint);
        }
        for axis in &self.axes {
            let is_name = |name: &String| !name.is_empty() && !name.contains(['=', '\0']);
            if !axis.names.iter().all(is_name) || axis.names.is_empty() {
                let hint = "use letters, digits and `_`";
                errors.reject("parameters", "an invalid name", hint);
            }
            if axis.rows.is_empty() || axis.rows.iter().any(|r| r.len() != axis.names.len()) {
                let problem = format!("no value for {}", axis.names.join(", "));
                let hint = "give each parameter at least one value";
                errors.reject("parameters", problem, hint);
            }
        }
        if let Some(combinations) = self.combinations()
            && let Some(range) = self.indices.ranges().last()
            && u64::from(range.last) >= combinations
        {
            let problem = format!("element {} has no parameters", range.last);
            let hint = format!("there are {combinations} combinations, numbered from 0");
            errors.reject("array", problem, hint);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_parse_and_format() {
        for (text, numbers, formatted) in [
            ("0-3", &[0, 1, 2, 3][..], "0-3"),
            ("1,3, 5", &[1, 3, 5], "1,3,5"),
            ("0-10:5", &[0, 5, 10], "0-10:5"),
            ("0-11:5,12", &[0, 5, 10, 12], "0-10:5,12"),
            ("4,0-2,3", &[0, 1, 2, 3, 4], "0-4"),
            ("2-5,0-3", &[0, 1, 2, 3, 4, 5], "0-5"),
        ] {
            let indices: IndexRanges = text.parse().unwrap();
            assert_eq!(indices.iter().collect::<Vec<_>>(), numbers, "{text}");
            assert_eq!(indices.to_string(), formatted);
            assert_eq!(indices.len(), numbers.len() as u64);
            for (position, index) in (0u32..).zip(numbers) {
                assert_eq!(indices.index_at(position), Some(*index), "{text}");
                assert_eq!(indices.position(*index), Some(position), "{text}");
            }
            assert_eq!(indices.index_at(numbers.len() as u32), None);
        }
    }

    #[test]
    fn invalid_indices_are_rejected() {
        for text in ["", "a", "3-1", "0-5:0", "-1", "0-4000000000", "1,,2"] {
            assert!(text.parse::<IndexRanges>().is_err(), "{text}");
        }
    }

    #[test]
    fn parameters_cover_every_combination() {
        let axis = |name: &str, values: &[&str]| ParameterAxis {
            names: vec![name.to_owned()],
            rows: values.iter().map(|v| vec![(*v).to_owned()]).collect(),
        };
        let array = ArraySpec {
            indices: IndexRanges::below(6),
            limit: 0,
            axes: vec![axis("a", &["1", "2"]), axis("b", &["x", "y", "z"])],
            max_failures: 0,
            part_of: None,
        };
        assert_eq!(array.combinations(), Some(6));
        assert_eq!(array.parameters(0), [("b", "x"), ("a", "1")]);
        assert_eq!(array.parameters(5), [("b", "z"), ("a", "2")]);
        let mut errors = Vec::new();
        array.collect_errors(&mut errors);
        assert!(errors.is_empty());

        // Element 6 would need a seventh combination.
        let oversized = ArraySpec {
            indices: IndexRanges::below(7),
            ..array
        };
        oversized.collect_errors(&mut errors);
        assert_eq!(errors.len(), 1);
    }
}
