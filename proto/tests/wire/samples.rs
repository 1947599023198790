//! Seeded random values of any type that serde can deserialise, so that new fields are tested automatically.

use std::cell::RefCell;
use std::iter::repeat_n;
use std::ops::RangeInclusive;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::de::value::{Error, MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess,
    Visitor,
};

/// Enough for each variant of the largest enum, `TaskEvent`, to occur about 30 times.
const SAMPLE_COUNT: u64 = 400;
const MAX_LENGTH: u64 = 3;
const LETTERS: [char; 8] = ['a', 'b', 'Z', '0', '/', ' ', '=', 'ü'];
const ANY: RangeInclusive<u64> = 0..=u64::MAX;
const NON_EMPTY: RangeInclusive<u64> = 1..=u64::MAX;
/// Zero, false, `None` or without elements, at every depth.
const EMPTY: RangeInclusive<u64> = 0..=0;
/// Marks a string that must be a store's URL.
const STORE_URL: RangeInclusive<u64> = 100..=999;

pub(crate) fn samples<T: DeserializeOwned>() -> impl Iterator<Item = T> {
    (0..SAMPLE_COUNT).map(|seed| {
        let rng = RefCell::new(ChaCha8Rng::seed_from_u64(seed));
        let generator = ValueGenerator {
            rng: &rng,
            range: ANY,
        };
        T::deserialize(generator).expect("the type can be generated")
    })
}

/// Returns the numbers and lengths that the wire preserves in a field or variant. The names are serde's.
fn preserved_range(owner: &str, member: &str) -> RangeInclusive<u64> {
    match (owner, member) {
        // These fields are not sent.
        ("JobSpec", "clearance")
        | ("GroupSpec", "needs")
        | ("PoolInstance", "was_listed" | "has_worked")
        | ("JobPods", "owner_result" | "may_resume")
        | ("CheckpointInheritance", "checkpoints" | "must_resume")
        | ("NodeAdmission", "pod_selectors" | "untrusted" | "owners")
        | ("QueueLimits", "fair_share_off")
        | ("PolicyArtifact", "file") => EMPTY,
        // The payload is itself an encoded message.
        ("BatchSpec", "parcel") => EMPTY,
        // An empty value is rejected, or stands for absence or a default.
        ("JobSpec", "queue")
        | ("NodeSpec" | "QueueView", "name")
        | ("PodRef", "name" | "uid" | "selector")
        | ("CheckpointInheritance", "from_jobs")
        | ("IndexRange", "step")
        | ("NodeSpec" | "Resources", "counted")
        | ("NodeView", "used_counted")
        | ("Result", "Err") => NON_EMPTY,
        ("TimeLimitSignal" | "SignalDelivery", "signal") => 1..=64,
        // The last port is at most 65,535.
        ("NodeSpec", "port_first") => 0..=65_000,
        ("NodeSpec", "port_count") => 0..=536,
        // These settings are also sent as labels for 0.1.0, and an invalid value stays a label.
        ("CheckpointSpec", "copies") => 0..=3,
        ("CheckpointSpec", "grace_ms") => 0..=3_600_000,
        ("CheckpointSpec", "every_ms") | ("RestartSpec", "hang_timeout_ms") => 1_000..=3_600_000,
        ("StoreLocation", "url") => STORE_URL,
        _ => ANY,
    }
}

/// A deserialiser that makes up whichever value it is asked for.
#[derive(Clone)]
struct ValueGenerator<'a> {
    rng: &'a RefCell<ChaCha8Rng>,
    /// Bounds both numbers and the lengths of strings and collections.
    range: RangeInclusive<u64>,
}

impl ValueGenerator<'_> {
    /// The generator for the field or variant `name` of the type `owner`.
    fn member(&self, owner: &str, name: &str) -> Self {
        let mut member = self.clone();
        if self.range != EMPTY {
            member.range = preserved_range(owner, name);
        }
        member
    }

    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().random_range(0..bound)
    }

    /// Draws from the range, up to `limit`. Half of all draws are at one of its ends, where conversions tend to fail.
    fn number(&self, limit: u64) -> u64 {
        let min = *self.range.start();
        let max = limit.min(*self.range.end());
        match self.below(4) {
            0 => min,
            1 => max,
            _ => self.rng.borrow_mut().random_range(min..=max),
        }
    }

    fn length(&self) -> usize {
        self.number(MAX_LENGTH) as usize
    }
}

/// Defines methods that visit a number. For signed types, the upper half of the unsigned range is negative.
macro_rules! number_methods {
    ($($method:ident: $visit:ident($unsigned:ty),)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number(u64::MAX >> (u64::BITS - <$unsigned>::BITS)) as _)
        }
    )*};
}

impl<'de> Deserializer<'de> for ValueGenerator<'_> {
    type Error = Error;

    number_methods! {
        deserialize_u8: visit_u8(u8),
        deserialize_u16: visit_u16(u16),
        deserialize_u32: visit_u32(u32),
        deserialize_u64: visit_u64(u64),
        deserialize_i32: visit_i32(u32),
        deserialize_i64: visit_i64(u64),
    }

    serde::forward_to_deserialize_any! {
        i8 i16 char str bytes byte_buf unit unit_struct tuple_struct identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.number(1) == 1)
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_f64(visitor)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(f64::from(self.number(u32::MAX.into()) as i32) / 10.0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.range == STORE_URL {
            return visitor.visit_string(format!("s3://lab/ü {}", self.number(u64::MAX)));
        }
        let letters = (0..self.length()).map(|_| LETTERS[self.below(LETTERS.len())]);
        visitor.visit_string(letters.collect())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.range == EMPTY || self.below(4) == 0 {
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = self.length();
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::<_, Error>::new(repeat_n(self, length)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let entries = repeat_n((self.clone(), self.clone()), self.length());
        visitor.visit_map(MapDeserializer::<_, Error>::new(entries))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let values = fields.iter().map(|field| self.member(name, field));
        visitor.visit_seq(SeqDeserializer::<_, Error>::new(values))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut variants = variants.to_vec();
        if name == "NodeHook" {
            // The wire has only the hooks that run for a task.
            variants.retain(|variant| *variant != "HealthCheck");
        }
        let variant = variants[self.below(variants.len())];
        visitor.visit_enum(ChosenVariant {
            name: variant,
            content: self.member(name, variant),
        })
    }
}

impl IntoDeserializer<'_, Error> for ValueGenerator<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct ChosenVariant<'a> {
    name: &'static str,
    content: ValueGenerator<'a>,
}

impl<'de> EnumAccess<'de> for ChosenVariant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let variant = seed.deserialize(StrDeserializer::<Error>::new(self.name))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for ChosenVariant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.content)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.content.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.content.deserialize_struct(self.name, fields, visitor)
    }
}
