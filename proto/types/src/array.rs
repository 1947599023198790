//! Arrays: one job with many elements, which are alike but for their index and their parameters.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Fault, JobId};

/// So many elements of an array are ready to start at a time: more than a round starts.
pub const READY_ELEMENTS: u32 = 1_024;
/// Most elements of an array.
pub const MAX_ELEMENTS: u64 = 1_000_000;
/// Most ranges of indices of an array.
pub const MAX_RANGES: usize = 1_024;

/// The elements of an array.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArraySpec {
    /// Their indices.
    pub indices: Indices,
    /// Most elements that have places at a time; 0 if that does not matter.
    pub limit: u32,
    /// What elements are given beside their index.
    pub axes: Vec<Axis>,
    /// Once so many elements have failed, no more start; 0 if that does not matter.
    #[serde(default)]
    pub max_failures: u32,
    /// The array of which it runs some elements again. Its tasks are told that one, so they take the same shares of the work.
    #[serde(default)]
    pub part_of: Option<WholeArray>,
}

/// An array as its tasks are told it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WholeArray {
    /// Its id.
    pub id: JobId,
    /// How many elements it has.
    pub count: u32,
    /// Its smallest index.
    pub least: u32,
    /// Its largest index.
    pub most: u32,
}

impl ArraySpec {
    /// What the tasks of the array with this id are told.
    pub fn whole(&self, id: JobId) -> WholeArray {
        let ranges = self.indices.ranges();
        self.part_of.unwrap_or_else(|| WholeArray {
            id,
            count: self.len(),
            least: ranges.first().map_or(0, |range| range.first),
            most: ranges.last().map_or(0, |range| range.last),
        })
    }
}

/// Parameters that change together. With several axes there is an element for each combination, the last axis changing fastest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Axis {
    /// Their names.
    pub names: Vec<String>,
    /// Their values, by name.
    pub rows: Vec<Vec<String>>,
}

/// Numbers in ascending order, as `0-99`, `1,3,7` or `0-20:5`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Indices(Vec<IndexRange>);

/// Every `step`-th number from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IndexRange {
    /// The first.
    pub first: u32,
    /// The last, which is one of them.
    pub last: u32,
    /// At least 1.
    pub step: u32,
}

/// Which element of which array a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Element {
    /// The array.
    pub array: crate::JobId,
    /// Its index there.
    pub index: u32,
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.array, self.index)
    }
}

impl IndexRange {
    fn count(self) -> u64 {
        u64::from((self.last.saturating_sub(self.first)) / self.step.max(1)) + 1
    }

    fn position(self, index: u32) -> Option<u32> {
        let step = self.step.max(1);
        let inside = (self.first..=self.last).contains(&index);
        (inside && (index - self.first).is_multiple_of(step)).then(|| (index - self.first) / step)
    }
}

impl Indices {
    /// The numbers below `count`.
    pub fn below(count: u32) -> Self {
        let last = count.checked_sub(1);
        let all = last.map(|last| IndexRange {
            first: 0,
            last,
            step: 1,
        });
        Self(all.into_iter().collect())
    }

    /// From ranges that somebody else made.
    pub fn of_ranges(ranges: Vec<IndexRange>) -> Self {
        Self(ranges)
    }

    /// In order.
    pub fn ranges(&self) -> &[IndexRange] {
        &self.0
    }

    /// How many there are.
    pub fn len(&self) -> u64 {
        self.0.iter().map(|range| range.count()).sum()
    }

    /// True if there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number at a position.
    pub fn at(&self, position: u32) -> Option<u32> {
        let mut left = u64::from(position);
        for range in &self.0 {
            if left < range.count() {
                return range
                    .first
                    .checked_add(range.step * u32::try_from(left).ok()?);
            }
            left -= range.count();
        }
        None
    }

    /// The position of a number.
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

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        let ranges = self.0.iter();
        ranges.flat_map(|range| (range.first..=range.last).step_by(range.step.max(1) as usize))
    }

    fn is_sound(&self) -> bool {
        let whole = |r: &IndexRange| r.step > 0 && r.position(r.last).is_some();
        let ascends = |pair: &[IndexRange]| pair[0].last < pair[1].first;
        self.0.iter().all(whole) && self.0.windows(2).all(ascends)
    }
}

impl FromStr for Indices {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| {
            let text = text.trim();
            let parsed = text.parse::<u32>();
            parsed.map_err(|_| format!("`{}` is no number from 0 on", text.escape_debug()))
        };
        let mut ranges = Vec::new();
        for part in text.split(',') {
            let (range, step) = match part.split_once(':') {
                Some((range, step)) => (range, number(step)?),
                None => (part, 1),
            };
            if step == 0 {
                return Err("a step of 0".to_owned());
            }
            let (first, last) = match range.split_once('-') {
                Some((first, last)) => (number(first)?, number(last)?),
                None => (number(range)?, number(range)?),
            };
            if last < first {
                return Err(format!("`{}` goes down", range.trim().escape_debug()));
            }
            let last = first + (last - first) / step * step;
            ranges.push(IndexRange { first, last, step });
        }
        ranges.sort_unstable();
        let indices = Self(ranges);
        let count = indices.len();
        if count > MAX_ELEMENTS {
            return Err(format!("{count} elements, and {MAX_ELEMENTS} are the most"));
        }
        if indices.is_sound() {
            return Ok(indices.joined());
        }
        // Ranges that run into each other: each number counts once.
        let mut all: Vec<u32> = indices.iter().collect();
        all.sort_unstable();
        all.dedup();
        Ok(Self::of_numbers(all))
    }
}

impl Indices {
    /// From ascending numbers.
    pub fn of_numbers(numbers: impl IntoIterator<Item = u32>) -> Self {
        let one = |index| IndexRange {
            first: index,
            last: index,
            step: 1,
        };
        Self(numbers.into_iter().map(one).collect()).joined()
    }

    /// Neighbours become one range.
    fn joined(self) -> Self {
        let mut ranges: Vec<IndexRange> = Vec::new();
        for range in self.0 {
            match ranges.last_mut() {
                Some(last)
                    if last.step == 1
                        && (range.step == 1 || range.first == range.last)
                        && last.last.checked_add(1) == Some(range.first) =>
                {
                    last.last = range.last;
                }
                _ => ranges.push(range),
            }
        }
        Self(ranges)
    }
}

impl fmt::Display for Indices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, range) in self.0.iter().enumerate() {
            if at > 0 {
                f.write_str(",")?;
            }
            write!(f, "{}", range.first)?;
            if range.last > range.first {
                write!(f, "-{}", range.last)?;
            }
            if range.step > 1 && range.last > range.first {
                write!(f, ":{}", range.step)?;
            }
        }
        Ok(())
    }
}

impl ArraySpec {
    /// How many elements it has.
    pub fn len(&self) -> u32 {
        u32::try_from(self.indices.len()).unwrap_or(u32::MAX)
    }

    /// True if it has none.
    pub fn is_empty(&self) -> bool {
        self.indices.is_empty()
    }

    /// How many combinations of parameters there are; `None` without parameters.
    pub fn combinations(&self) -> Option<u64> {
        let rows = self.axes.iter().map(|axis| axis.rows.len() as u64);
        (!self.axes.is_empty()).then(|| rows.fold(1, u64::saturating_mul))
    }

    /// Names and values of an element's parameters.
    pub fn parameters(&self, index: u32) -> Vec<(&str, &str)> {
        let mut left = u64::from(index);
        let mut found = Vec::new();
        for axis in self.axes.iter().rev() {
            let count = (axis.rows.len() as u64).max(1);
            let row = axis.rows.get((left % count) as usize);
            left /= count;
            let values = row.into_iter().flatten().map(String::as_str);
            let named = axis.names.iter().map(String::as_str).zip(values);
            found.extend(named);
        }
        found
    }

    /// The same by name.
    pub fn values(&self, index: u32) -> BTreeMap<String, String> {
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        self.parameters(index).into_iter().map(owned).collect()
    }

    /// Bytes of its texts.
    pub fn text_bytes(&self) -> usize {
        let of = |texts: &Vec<String>| texts.iter().map(String::len).sum::<usize>();
        let axes = self.axes.iter();
        axes.map(|axis| of(&axis.names) + axis.rows.iter().map(of).sum::<usize>())
            .sum()
    }

    pub(crate) fn faults(&self, faults: &mut Vec<Fault>) {
        let count = self.indices.len();
        let ranges = self.indices.ranges().len();
        if count == 0 || count > MAX_ELEMENTS || ranges > MAX_RANGES || !self.indices.is_sound() {
            let what = format!("{count} elements in {ranges} ranges");
            let hint = format!(
                "ascending ranges such as `0-99` or `1,3,7`, with 1 to {MAX_ELEMENTS} elements in at most {MAX_RANGES} ranges"
            );
            faults.push(Fault::new("array", what, hint));
        }
        for axis in &self.axes {
            let is_name = |name: &String| !name.is_empty() && !name.contains(['=', '\0']);
            if !axis.names.iter().all(is_name) || axis.names.is_empty() {
                let hint = "use letters, digits and `_`";
                faults.push(Fault::new("parameters", "an invalid name", hint));
            }
            if axis.rows.is_empty() || axis.rows.iter().any(|r| r.len() != axis.names.len()) {
                let what = format!("no value for {}", axis.names.join(", "));
                let hint = "give each parameter at least one value";
                faults.push(Fault::new("parameters", what, hint));
            }
        }
        if let Some(combinations) = self.combinations()
            && let Some(last) = self.indices.ranges().last()
            && u64::from(last.last) >= combinations
        {
            let what = format!("element {} has no parameters", last.last);
            let hint = format!("there are {combinations} combinations, numbered from 0");
            faults.push(Fault::new("array", what, hint));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_are_written_as_people_do() {
        for (text, numbers, told) in [
            ("0-3", &[0, 1, 2, 3][..], "0-3"),
            ("1,3, 5", &[1, 3, 5], "1,3,5"),
            ("0-10:5", &[0, 5, 10], "0-10:5"),
            ("0-11:5,12", &[0, 5, 10, 12], "0-10:5,12"),
            ("4,0-2,3", &[0, 1, 2, 3, 4], "0-4"),
            ("2-5,0-3", &[0, 1, 2, 3, 4, 5], "0-5"),
        ] {
            let indices: Indices = text.parse().unwrap();
            assert_eq!(indices.iter().collect::<Vec<_>>(), numbers, "{text}");
            assert_eq!(indices.to_string(), told);
            assert_eq!(indices.len(), numbers.len() as u64);
            for (position, index) in (0u32..).zip(numbers) {
                assert_eq!(indices.at(position), Some(*index), "{text}");
                assert_eq!(indices.position(*index), Some(position), "{text}");
            }
            assert_eq!(indices.at(numbers.len() as u32), None);
        }
        for text in ["", "a", "3-1", "0-5:0", "-1", "0-4000000000", "1,,2"] {
            assert!(text.parse::<Indices>().is_err(), "{text}");
        }
    }

    #[test]
    fn parameters_are_every_combination() {
        let axis = |name: &str, values: &[&str]| Axis {
            names: vec![name.to_owned()],
            rows: values.iter().map(|v| vec![(*v).to_owned()]).collect(),
        };
        let array = ArraySpec {
            indices: Indices::below(6),
            limit: 0,
            axes: vec![axis("a", &["1", "2"]), axis("b", &["x", "y", "z"])],
            max_failures: 0,
            part_of: None,
        };
        assert_eq!(array.combinations(), Some(6));
        assert_eq!(array.parameters(0), [("b", "x"), ("a", "1")]);
        assert_eq!(array.parameters(5), [("b", "z"), ("a", "2")]);
        let mut faults = Vec::new();
        array.faults(&mut faults);
        assert!(faults.is_empty());
        let more = ArraySpec {
            indices: Indices::below(7),
            ..array
        };
        more.faults(&mut faults);
        assert_eq!(faults.len(), 1);
    }
}
