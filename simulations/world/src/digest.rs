//! A 64-bit hash that is the same on every machine and in every version: FNV-1a over words.

use std::hash::{Hash, Hasher};

const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const PRIME: u64 = 0x0000_0100_0000_01b3;

/// A non-cryptographic hasher for telling simulation runs apart.
#[derive(Clone, Copy, Debug)]
pub struct StableHasher(u64);

impl Default for StableHasher {
    fn default() -> Self {
        Self(OFFSET_BASIS)
    }
}

impl StableHasher {
    pub fn add_word(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(PRIME);
        // Multiplication carries only upwards, so fold the high bits back into the low ones.
        self.0 ^= self.0 >> 29;
    }

    /// The hash of everything added so far.
    pub fn value(&self) -> u64 {
        self.0
    }

    pub fn hash_bytes(bytes: &[u8]) -> u64 {
        let mut hasher = Self::default();
        hasher.write(bytes);
        hasher.value()
    }

    pub fn hash_value(value: &impl Hash) -> u64 {
        let mut hasher = Self::default();
        value.hash(&mut hasher);
        hasher.value()
    }
}

impl Hasher for StableHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks::<8>();
        for word in words {
            self.add_word(u64::from_le_bytes(*word));
        }
        // The last word has the tail's length in its top byte, so that trailing zeros change the hash.
        let mut rest = [0u8; 8];
        rest[..tail.len()].copy_from_slice(tail);
        self.add_word(u64::from_le_bytes(rest) ^ ((tail.len() as u64) << 56));
    }

    // The default methods for integers depend on the machine's byte order and word size.
    fn write_u8(&mut self, value: u8) {
        self.add_word(u64::from(value));
    }

    fn write_u16(&mut self, value: u16) {
        self.add_word(u64::from(value));
    }

    fn write_u32(&mut self, value: u32) {
        self.add_word(u64::from(value));
    }

    fn write_u64(&mut self, value: u64) {
        self.add_word(value);
    }

    fn write_usize(&mut self, value: usize) {
        self.add_word(value as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::StableHasher;

    #[test]
    fn hash_distinguishes_content_length_and_order() {
        let hash = StableHasher::hash_bytes;
        assert_eq!(hash(b"berth"), hash(b"berth"));
        assert_ne!(hash(b"berth"), hash(b"birth"));
        assert_ne!(hash(b""), hash(&[0]));
        assert_ne!(
            StableHasher::hash_value(&(1u64, 2u64)),
            StableHasher::hash_value(&(2u64, 1u64))
        );
    }
}
