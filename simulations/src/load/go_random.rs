//! Reproduces Go's `math/rand`, so that a Go program's random choices can be repeated.
//!
//! A seeded `math/rand` is an additive lagged Fibonacci generator (Mitchell and Reeds), `x[n] = x[n-273] + x[n-607]`.
//! Seeding fills its register from a multiplicative generator (Park and Miller), and XORs it with a fixed table.
//!
//! That table is the register after 7.8 * 10^12 draws from seed 1. Jumping so far ahead takes only one polynomial
//! exponentiation, so the table is computed here instead of being embedded.

use std::sync::OnceLock;

/// The two lags of the recurrence. The longer one is the register's length.
const LENGTH: usize = 607;
const TAP: usize = 273;
/// Number of draws from seed 1 that yields the fixed table.
const WARM_UP_DRAWS: u64 = 7_800_000_000_000;
/// The shifts of [`seed_register`]. Go's table was generated with different ones from those of `rand.Seed`.
const SEED_SHIFTS: [u32; 2] = [40, 20];
const TABLE_SHIFTS: [u32; 2] = [20, 10];

/// A generator with the same output as Go's.
#[derive(Clone, Debug)]
pub struct GoRandom {
    /// Recent numbers, indexed by sequence position modulo `LENGTH`.
    register: Vec<u64>,
    position: usize,
}

impl GoRandom {
    /// Equivalent to `rand.Seed(seed)`.
    pub fn new(seed: u64) -> Self {
        static TABLE: OnceLock<Vec<u64>> = OnceLock::new();
        let table = TABLE.get_or_init(compute_table);
        let numbers = seed_register(seed, SEED_SHIFTS);
        let register = (0..LENGTH as u64).map(|position| {
            let slot = slot(position);
            numbers[slot] ^ table[slot]
        });
        Self {
            register: register.collect(),
            position: 0,
        }
    }

    /// `rand.Int63()`. A call of `rand.Int` or `rand.Float64` also consumes one draw.
    pub fn draw(&mut self) -> u64 {
        let added = self.register[(self.position + LENGTH - TAP) % LENGTH];
        let next = &mut self.register[self.position];
        *next = next.wrapping_add(added);
        self.position = (self.position + 1) % LENGTH;
        *next & (u64::MAX >> 1)
    }

    /// `rand.Intn(bound)`: a number in `0..bound`, or 0 if the bound is 0.
    pub fn below(&mut self, bound: u32) -> u32 {
        let bound = u64::from(bound.max(1));
        let range = 1u64 << 31;
        // Draws from here on are rejected, because they would favour small results.
        let limit = range - range % bound;
        loop {
            // `rand.Int31()`: the top 31 of the 63 bits.
            let drawn = self.draw() >> 32;
            if drawn < limit {
                return (drawn % bound) as u32;
            }
        }
    }

    /// `rand.Shuffle` of a slice.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            let index = self.below_by_product(last as u32 + 1);
            items.swap(last, index as usize);
        }
    }

    /// `rand.Perm(count)`.
    pub fn permutation(&mut self, count: usize) -> Vec<usize> {
        let mut order = vec![0; count];
        for next in 0..count {
            let index = self.below(next as u32 + 1) as usize;
            order[next] = order[index];
            order[index] = next;
        }
        order
    }

    /// Draws from `0..bound` by multiplication (Lemire), as `rand.Shuffle` does.
    fn below_by_product(&mut self, bound: u32) -> u32 {
        let threshold = bound.wrapping_neg() % bound;
        loop {
            // The first factor is `rand.Uint32()`: the top 32 of the 63 bits.
            let product = ((self.draw() >> 31) & u64::from(u32::MAX)) * u64::from(bound);
            if product as u32 >= threshold {
                return (product >> 32) as u32;
            }
        }
    }
}

/// Maps a sequence position to its slot in Go's register, which is written backwards from slot `LENGTH - TAP - 1`.
fn slot(position: u64) -> usize {
    let steps_back = (position % LENGTH as u64) as usize;
    (2 * LENGTH - TAP - 1 - steps_back) % LENGTH
}

/// Fills each slot with three Park-Miller numbers, of which the first two are shifted left.
fn seed_register(seed: u64, [first_shift, second_shift]: [u32; 2]) -> Vec<u64> {
    const MODULUS: u64 = (1 << 31) - 1;
    const MULTIPLIER: u64 = 48_271;
    const ZERO_SEED_SUBSTITUTE: u64 = 89_482_311;
    const DISCARDED_DRAWS: usize = 20;

    let mut state = match seed % MODULUS {
        0 => ZERO_SEED_SUBSTITUTE,
        reduced => reduced,
    };
    let mut next = || {
        state = state * MULTIPLIER % MODULUS;
        state
    };
    for _ in 0..DISCARDED_DRAWS {
        next();
    }
    let mut number = || (next() << first_shift) ^ (next() << second_shift) ^ next();
    (0..LENGTH).map(|_| number()).collect()
}

/// Computes Go's fixed table, in slot order.
fn compute_table() -> Vec<u64> {
    let numbers = seed_register(1, TABLE_SHIFTS);
    let mut sequence: Vec<u64> = (0..LENGTH as u64)
        .map(|position| numbers[slot(position)])
        .collect();
    for position in LENGTH..2 * LENGTH {
        sequence.push(sequence[position - LENGTH].wrapping_add(sequence[position - TAP]));
    }
    // The coefficients express `x[n + WARM_UP_DRAWS]` as a linear combination of `x[n..n + LENGTH]`.
    let power = polynomial_power(WARM_UP_DRAWS);
    let mut table = vec![0; LENGTH];
    for position in 0..LENGTH {
        let terms = power.iter().zip(&sequence[position..]);
        let number = terms.fold(0u64, |sum, (a, b)| sum.wrapping_add(a.wrapping_mul(*b)));
        table[slot(WARM_UP_DRAWS + position as u64)] = number;
    }
    table
}

/// Computes `x^exponent` modulo the recurrence's polynomial, `x^607 = x^334 + 1`. The constant coefficient comes first.
fn polynomial_power(exponent: u64) -> Vec<u64> {
    let mut power = vec![0u64; LENGTH];
    power[0] = 1;
    for bit in (0..u64::BITS - exponent.leading_zeros()).rev() {
        // Square, and multiply by x if the exponent has this bit.
        let mut product = vec![0u64; 2 * LENGTH];
        for (i, a) in power.iter().enumerate() {
            for (sum, b) in product[i..].iter_mut().zip(&power) {
                *sum = sum.wrapping_add(a.wrapping_mul(*b));
            }
        }
        if (exponent >> bit) & 1 == 1 {
            product.rotate_right(1);
        }
        // Reduce the terms of degree `LENGTH` and above, highest first.
        for high in (LENGTH..2 * LENGTH).rev() {
            let carried = std::mem::take(&mut product[high]);
            for low in [high - LENGTH, high - TAP] {
                product[low] = product[low].wrapping_add(carried);
            }
        }
        product.truncate(LENGTH);
        power = product;
    }
    power
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_1_matches_gos_default_sequence() {
        let mut rng = GoRandom::new(1);
        let drawn: Vec<u32> = (0..10).map(|_| rng.below(100)).collect();
        assert_eq!(drawn, [81, 87, 47, 59, 81, 18, 25, 40, 56, 0]);
        assert_eq!(GoRandom::new(1).draw(), 5_577_006_791_947_779_410);
    }

    #[test]
    fn permutations_contain_each_number_once() {
        let mut rng = GoRandom::new(42);
        for count in [0, 1, 2, 100] {
            let mut order = rng.permutation(count);
            rng.shuffle(&mut order);
            order.sort_unstable();
            assert!(order.into_iter().eq(0..count));
        }
    }
}
