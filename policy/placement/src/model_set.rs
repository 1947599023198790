//! Sets of GPU models.

use std::ops::{BitAnd, BitOr, Sub};

/// A set of indexes into [`Decision::models`](crate::Decision::models).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModelSet(u64);

impl ModelSet {
    /// Models from this index on cannot be members.
    pub const CAPACITY: usize = u64::BITS as usize;
    pub const EMPTY: Self = Self(0);

    pub fn single(model: usize) -> Self {
        Self(if model < Self::CAPACITY {
            1 << model
        } else {
            0
        })
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn contains(self, model: usize) -> bool {
        self.overlaps(Self::single(model))
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns the members in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> + Clone {
        let mut bits = self.0;
        std::iter::from_fn(move || {
            let model = bits.trailing_zeros() as usize;
            bits &= bits.checked_sub(1)?;
            Some(model)
        })
    }
}

impl FromIterator<usize> for ModelSet {
    fn from_iter<I: IntoIterator<Item = usize>>(models: I) -> Self {
        models
            .into_iter()
            .map(Self::single)
            .fold(Self::EMPTY, Self::bitor)
    }
}

impl BitOr for ModelSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for ModelSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for ModelSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}
