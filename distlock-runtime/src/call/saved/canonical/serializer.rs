//! Maps serde's data model onto the encoder in the same way that `serde_json` maps it onto JSON.

use core::fmt::NumBuffer;
use std::any::type_name;

use serde::ser::{self, Serialize, Serializer};
use serde_json::{Error, Result};

use super::{Encoder, Entries, Form, Order};

/// The prefix of the struct names that `serde_json` uses to pass through the JSON text of a
/// `RawValue` or an arbitrary-precision number.
const RAW: &str = "$serde_json::private::";

macro_rules! scalars {
    ($write:ident: $($method:ident $scalar:ty),*) => {
        $(fn $method(self, value: $scalar) -> Result<()> {
            self.tag(stringify!($scalar)).$write(value)
        })*
    };
}

impl<'a> Serializer for &'a mut Encoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Entries<'a>;
    type SerializeTuple = Entries<'a>;
    type SerializeTupleStruct = Entries<'a>;
    type SerializeTupleVariant = Entries<'a>;
    type SerializeMap = Entries<'a>;
    type SerializeStruct = Entries<'a>;
    type SerializeStructVariant = Entries<'a>;

    scalars!(scalar: serialize_i8 i8, serialize_i16 i16, serialize_i32 i32,
        serialize_i64 i64, serialize_i128 i128);
    scalars!(scalar: serialize_u8 u8, serialize_u16 u16, serialize_u32 u32,
        serialize_u64 u64, serialize_u128 u128);
    scalars!(scalar: serialize_bool bool, serialize_char char, serialize_bytes &[u8]);
    scalars!(float: serialize_f32 f32, serialize_f64 f64);

    fn serialize_str(self, value: &str) -> Result<()> {
        self.string(value)
    }

    fn serialize_none(self) -> Result<()> {
        self.tag("None").scalar(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.tag("Some").value(value)
    }

    fn serialize_unit(self) -> Result<()> {
        self.scalar(())
    }

    fn serialize_unit_struct(self, name: &str) -> Result<()> {
        self.tag(name).scalar(())
    }

    fn serialize_unit_variant(self, name: &str, index: u32, variant: &str) -> Result<()> {
        self.variant(name, index).scalar(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result<()> {
        self.tag(name).value(value)
    }

    /// Writes `{variant: value}`, even if the value is null. Otherwise `Card(None)` would equal
    /// `Cash(None)`.
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Result<()> {
        self.variant(name, index).push("{").scalar(variant)?;
        self.push(":").value(value)?;
        self.push("}");
        Ok(())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Entries<'a>> {
        Ok(self.begin("[", "]", Order::sorted_if(self.form == Form::Unordered)))
    }

    /// Writes a sequence, sorting it if it is a set. serde has no set type, so the type name is the
    /// only way to distinguish a set from a list.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, values: I) -> Result<()> {
        let is_set = |path: &str| path.ends_with("::HashSet") || path.ends_with("::BTreeSet");
        let is_sorted =
            self.form == Form::Unordered || type_name::<I>().split('<').next().is_some_and(is_set);

        let mut entries = self.begin("[", "]", Order::sorted_if(is_sorted));
        for value in values {
            entries.element(&value)?;
        }
        entries.finish();
        Ok(())
    }

    fn serialize_tuple(self, _: usize) -> Result<Entries<'a>> {
        Ok(self.tag("tuple").begin("[", "]", Order::AsWritten))
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Entries<'a>> {
        Ok(self.tag(name).begin("[", "]", Order::AsWritten))
    }

    fn serialize_tuple_variant(
        self,
        name: &str,
        index: u32,
        variant: &str,
        _: usize,
    ) -> Result<Entries<'a>> {
        self.variant(name, index).push("{").scalar(variant)?;
        Ok(self.begin(":[", "]}", Order::AsWritten))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Entries<'a>> {
        Ok(self.begin("{", "}", Order::Sorted))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Entries<'a>> {
        let is_sorted = !self.form.is_exact();
        Ok(if name.starts_with(RAW) {
            self.begin("", "", Order::AsWritten)
        } else {
            self.tag(name).begin("{", "}", Order::sorted_if(is_sorted))
        })
    }

    fn serialize_struct_variant(
        self,
        name: &str,
        index: u32,
        variant: &str,
        _: usize,
    ) -> Result<Entries<'a>> {
        self.variant(name, index).push("{").scalar(variant)?;
        Ok(self.begin(":{", "}}", Order::sorted_if(!self.form.is_exact())))
    }
}

impl Encoder {
    /// Tags an enum variant with its index, because two variants may be renamed to the same string.
    fn variant(&mut self, name: &str, index: u32) -> &mut Encoder {
        self.tag(name).tag(index.format_into(&mut NumBuffer::new()))
    }
}

impl Entries<'_> {
    fn value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.member(|encoder| encoder.value(value))
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<()> {
        if name.starts_with(RAW) {
            return self
                .encoder
                .raw(serde_json::to_value(value)?.as_str().unwrap_or_default(), 0);
        }

        self.key(name)?;
        self.value(value)
    }
}

macro_rules! compound {
    ($kind:ident: $($method:ident($($name:ident)?) => $ours:ident),*) => {
        impl ser::$kind for Entries<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &str,)?
                value: &T
            ) -> Result<()> {
                self.$ours($($name,)? value)
            })*

            fn end(self) -> Result<()> {
                self.finish();
                Ok(())
            }
        }
    };
}

compound!(SerializeSeq: serialize_element() => element);
compound!(SerializeTuple: serialize_element() => element);
compound!(SerializeTupleStruct: serialize_field() => element);
compound!(SerializeTupleVariant: serialize_field() => element);
compound!(SerializeMap: serialize_key() => key, serialize_value() => value);
compound!(SerializeStruct: serialize_field(name) => field);
compound!(SerializeStructVariant: serialize_field(name) => field);
