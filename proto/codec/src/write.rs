//! Writes values.

use std::fmt::Display;

use postcard::ser_flavors::Flavor;
use serde::ser::{
    self, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant,
};

use crate::{Error, Layout, fixed};

/// Bytes of a length that fits into seven bits, which is what most records have.
const SHORT: usize = 1;
/// Bytes of the longest length.
const LONGEST: usize = 10;

pub(crate) struct Writer {
    layout: Layout,
    bytes: Vec<u8>,
    /// A field that the layout leaves out says something.
    lossy: bool,
    /// Names of fields that are left out while they are zero.
    pub(crate) optional: &'static [&'static str],
}

/// Lets postcard write at the end.
struct End<'a>(&'a mut Vec<u8>);

impl Flavor for End<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

impl Writer {
    pub(crate) fn new(layout: Layout, bytes: Vec<u8>) -> Self {
        Self {
            layout,
            bytes,
            lossy: false,
            optional: &[],
        }
    }

    pub(crate) fn is_lossy(&self) -> bool {
        self.lossy
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// What has no fields is written by postcard.
    fn plain<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let output = End(&mut self.bytes);
        value.serialize(&mut postcard::Serializer { output })?;
        Ok(())
    }

    fn length(&mut self, length: Option<usize>) -> Result<(), Error> {
        let length = length.ok_or(postcard::Error::SerializeSeqLengthUnknown)?;
        self.plain(&length)
    }

    fn record(&mut self, name: &str, variant: &str, fields: usize) -> Record<'_> {
        let left = match self.layout {
            Layout::Growing => fields,
            Layout::Fixed => fixed::fields(name, variant).unwrap_or(fields),
        };
        let start = self.bytes.len();
        if self.layout == Layout::Growing {
            self.bytes.extend([0; SHORT]);
        }
        Record {
            writer: self,
            start,
            left,
        }
    }
}

/// A record whose fields are being written.
pub(crate) struct Record<'a> {
    writer: &'a mut Writer,
    /// Where its length belongs.
    start: usize,
    /// Fields that are yet to be written; of what comes then, the layout knows nothing.
    left: usize,
}

impl Record<'_> {
    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        let end = self.writer.bytes.len();
        value.serialize(&mut *self.writer)?;
        if !self.writer.optional.is_empty() {
            self.drop_if_optional(name, end);
        }
        match self.left.checked_sub(1) {
            Some(left) => self.left = left,
            None => self.leave_out(end),
        }
        Ok(())
    }

    #[inline(never)]
    fn drop_if_optional(&mut self, name: &str, start: usize) {
        if self.writer.bytes[start..] == [0] && self.writer.optional.contains(&name) {
            self.writer.bytes.truncate(start);
        }
    }

    /// Nothing, none, no and zero are written as zeros: who does not know the field takes it for that.
    fn leave_out(&mut self, end: usize) {
        self.writer.lossy |= self.writer.bytes[end..].iter().any(|byte| *byte != 0);
        self.writer.bytes.truncate(end);
    }

    fn finish(self) -> Result<(), Error> {
        if self.writer.layout == Layout::Fixed {
            return Ok(());
        }
        let bytes = &mut self.writer.bytes;
        let length = bytes.len() - self.start - SHORT;
        if let Ok(short @ ..0x80) = u8::try_from(length) {
            bytes[self.start] = short;
            return Ok(());
        }
        let mut text = [0; LONGEST];
        let text = postcard::to_slice(&length, &mut text)?;
        // Longer lengths need room that was not kept free.
        let fields = self.start + SHORT;
        bytes.resize(bytes.len() + text.len() - SHORT, 0);
        bytes.copy_within(fields..fields + length, self.start + text.len());
        bytes[self.start..self.start + text.len()].copy_from_slice(text);
        Ok(())
    }
}

macro_rules! plain {
    ($($name:ident: $type:ty),*) => {
        $(fn $name(self, value: $type) -> Result<(), Error> {
            self.plain(&value)
        })*
    };
}

impl<'a> ser::Serializer for &'a mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Record<'a>;
    type SerializeStructVariant = Record<'a>;

    plain! {
        serialize_bool: bool, serialize_char: char, serialize_str: &str,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_f32: f32, serialize_f64: f64
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.length(Some(bytes.len()))?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.bytes.push(0);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.bytes.push(1);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_unit_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
    ) -> Result<(), Error> {
        self.plain(&index)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.plain(&index)?;
        value.serialize(self)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Self, Error> {
        self.length(length)?;
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        index: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.plain(&index)?;
        Ok(self)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self, Error> {
        self.length(length)?;
        Ok(self)
    }

    fn serialize_struct(self, name: &'static str, fields: usize) -> Result<Record<'a>, Error> {
        Ok(self.record(name, "", fields))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        fields: usize,
    ) -> Result<Record<'a>, Error> {
        self.plain(&index)?;
        Ok(self.record(name, variant, fields))
    }
}

macro_rules! elements {
    ($($trait:ident: $method:ident),*) => {
        $(impl $trait for &mut Writer {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                value.serialize(&mut **self)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        })*
    };
}

elements! {
    SerializeSeq: serialize_element, SerializeTuple: serialize_element,
    SerializeTupleStruct: serialize_field, SerializeTupleVariant: serialize_field
}

impl SerializeMap for &mut Writer {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(&mut **self)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut **self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

macro_rules! fields {
    ($($trait:ident),*) => {
        $(impl $trait for Record<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                self.field(name, value)
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), Error> {
                Err(ser::Error::custom(format!("field `{name}` has to be written: its place is its number")))
            }

            fn end(self) -> Result<(), Error> {
                self.finish()
            }
        })*
    };
}

fields! { SerializeStruct, SerializeStructVariant }

impl ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self::Type(message.to_string())
    }
}
