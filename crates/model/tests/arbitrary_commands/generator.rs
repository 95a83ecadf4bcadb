//! Generates a value of any type that commands can hold, by acting as its serde deserializer. So it reaches private
//! fields and new variants, and produces values that only a decoder can, such as intervals that end before they start.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::{Codec, PartitionId, Record, RecordBatchBuilder, TopicId};
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};

use crate::mutations::{Numbers, mutate};

/// The names of an enum and of one of its variants.
pub(super) type Variant = (&'static str, &'static str);

type Names = &'static [&'static str];

/// Boundary values. A narrower integer takes their low bits.
const EXTREMES: [u64; 10] = [0, 1, 1 << 16, 1 << 31, 1 << 32, 1 << 52, 1 << 62, 1 << 63, u64::MAX - 1, u64::MAX];

pub(super) struct Generator {
    numbers: Numbers,
    /// On average, one in this many generated numbers is a boundary value.
    extreme_one_in: usize,
    /// Plausible numbers by field name. Other fields get small numbers.
    hints: BTreeMap<&'static str, Vec<u64>>,
    /// The innermost field or variant that is being generated.
    field: &'static str,
    /// The variant to choose for the next enum, modulo its number of variants.
    forced_variant: Option<usize>,
    enums: BTreeMap<&'static str, Names>,
    chosen: Vec<Variant>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            // Xorshift needs a state other than zero.
            numbers: Numbers(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            extreme_one_in: usize::MAX,
            hints: BTreeMap::new(),
            field: "",
            forced_variant: None,
            enums: BTreeMap::new(),
            chosen: Vec::new(),
        }
    }

    pub(super) fn numbers(&mut self) -> &mut Numbers {
        &mut self.numbers
    }

    pub(super) fn one_in(&mut self, count: usize) -> bool {
        self.numbers.below(count) == 0
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.numbers.below(choices.len())]
    }

    /// Chooses how many boundary values the next command has: none, a few or many.
    pub(super) fn begin_command(&mut self) {
        self.extreme_one_in = self.pick(&[usize::MAX, usize::MAX, 12, 3]);
    }

    /// Sets the plausible numbers for fields or variants with these names.
    pub(super) fn hint(&mut self, fields: Names, numbers: impl IntoIterator<Item = u64>) {
        let numbers: Vec<u64> = numbers.into_iter().collect();
        self.hints.extend(fields.iter().map(|field| (*field, numbers.clone())));
    }

    /// A value for a field with this name.
    pub(super) fn value<T: DeserializeOwned>(&mut self, field: &'static str) -> T {
        self.generate(field, None)
    }

    /// A value of an enum's `nth` variant, modulo its number of variants.
    pub(super) fn variant<T: DeserializeOwned>(&mut self, nth: usize) -> T {
        self.generate("", Some(nth))
    }

    /// Generates a value, and retries while the type rejects it, as it does for an invalid name.
    fn generate<T: DeserializeOwned>(&mut self, field: &'static str, variant: Option<usize>) -> T {
        let chosen = self.chosen.len();
        let mut last_error = None;
        for _ in 0..1_000 {
            self.chosen.truncate(chosen);
            self.field = field;
            self.forced_variant = variant;
            match T::deserialize(&mut *self) {
                Ok(value) => return value,
                Err(error) => last_error = Some(error),
            }
        }
        panic!("no valid {} was generated: {last_error:?}", std::any::type_name::<T>())
    }

    /// An encoded set of two consecutive offsets, in Roaring's portable format. They are either low, or the two highest
    /// of their bitmap.
    fn offset_set(&mut self) -> Vec<u8> {
        let (high, first) = if self.is_extreme() { (u32::MAX, u16::MAX - 1) } else { (0, self.pick(&[0, 1, 2, 5])) };
        let header = [1, 0, high, 12_346, 1].into_iter().flat_map(u32::to_le_bytes);
        header.chain([high as u16, 1, 16, 0, first, first + 1].into_iter().flat_map(u16::to_le_bytes)).collect()
    }

    /// A record batch, which is sometimes damaged.
    pub(super) fn batch(&mut self) -> Bytes {
        loop {
            let codec: Codec = self.value("codec");
            let producer = self.value("producer");
            let mut builder = RecordBatchBuilder::new(PartitionId::new(TopicId::new(1), 0), codec, producer);
            for _ in 0..=self.numbers.below(3) {
                let key = self.pick(&["", "a", "b"]);
                let record = Record::new(self.value("timestamp_ms"), key, [], "data ".repeat(9));
                let options = if self.one_in(2) { self.value("options") } else { record.options };
                // The builder rejects invalid options, and then an empty batch.
                let _ = builder.push(Record { options, ..record });
            }
            let Ok(batch) = builder.build() else { continue };
            return if self.is_extreme() { mutate(batch.bytes(), &mut self.numbers) } else { batch.bytes().clone() };
        }
    }

    /// The enum variants that were generated since the last call.
    pub(super) fn take_variants(&mut self) -> Vec<Variant> {
        std::mem::take(&mut self.chosen)
    }

    /// All variants of the enums that were generated so far.
    pub(super) fn known_variants(&self) -> impl Iterator<Item = Variant> {
        self.enums.iter().flat_map(|(name, variants)| variants.iter().map(|variant| (*name, *variant)))
    }

    fn is_extreme(&mut self) -> bool {
        self.one_in(self.extreme_one_in)
    }

    fn number(&mut self) -> u64 {
        if self.is_extreme() {
            return if self.one_in(3) { u64::MAX } else { self.pick(&EXTREMES) };
        }
        match self.hints.get(self.field).filter(|hints| !hints.is_empty()) {
            Some(hints) => hints[self.numbers.below(hints.len())],
            None => self.numbers.below(4) as u64,
        }
    }

    fn text(&mut self) -> String {
        if self.is_extreme() {
            let (text, times) = self.pick(&[("", 1), ("_audit", 1), ("é\n", 9), ("x", 63), ("x", 249), ("x", 250)]);
            return text.repeat(times);
        }
        let choices: Names = match self.field {
            "pattern" | "Names" => &["*", "a", "a.*", "a-*"],
            "request_id" | "fingerprint" => &["", "", "0"],
            _ => &["a", "b", "c"],
        };
        self.pick(choices).to_owned()
    }

    fn elements(&mut self, left: usize, names: Names) -> Elements<'_> {
        Elements { field: self.field, generator: self, left, names }
    }
}

macro_rules! integers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number() as _)
        }
    )*};
}

#[allow(clippy::unnecessary_cast, reason = "one macro serves all widths")]
impl<'de> de::Deserializer<'de> for &mut Generator {
    type Error = Error;

    integers!(deserialize_u8 visit_u8, deserialize_u16 visit_u16, deserialize_u32 visit_u32);
    integers!(deserialize_u64 visit_u64, deserialize_u128 visit_u128);
    integers!(deserialize_i16 visit_i16, deserialize_i32 visit_i32, deserialize_i64 visit_i64);
    serde::forward_to_deserialize_any!(i8 f32 f64 char unit unit_struct identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        panic!("the generator doesn't support the type of {}", self.field)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.one_in(3))
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.text())
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_byte_buf(visitor)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let of_jobs = ["added", "withdrawn", "BeginFreeing", "Confirm", "offsets", "listed", "announced", "failed"];
        let is_set = of_jobs.contains(&self.field)
            || ["SettleWithOutcomes", "dead", "expired", "cancelled", "owed", "DropErrors"].contains(&self.field);
        visitor.visit_byte_buf(if is_set { self.offset_set() } else { self.batch().to_vec() })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.one_in(2) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = self.pick(&[0, 1, 1, 2, 3]);
        visitor.visit_seq(self.elements(length, &[]))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let length = self.pick(&[0, 1, 1, 2]);
        visitor.visit_map(self.elements(length, &[]))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        if length == 32 {
            // A hash. Only two different hashes are generated, so that commands often use the same one.
            let bytes = std::iter::repeat_n(self.pick(&[0_u8, 1]), length);
            return visitor.visit_seq(de::value::SeqDeserializer::new(bytes));
        }
        visitor.visit_seq(self.elements(length, &[]))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.elements(fields.len(), fields))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let nth = self.forced_variant.take().unwrap_or_else(|| self.numbers.below(variants.len()));
        self.field = variants[nth % variants.len()];
        self.enums.insert(name, variants);
        self.chosen.push((name, self.field));
        visitor.visit_enum(self)
    }
}

impl<'de> de::EnumAccess<'de> for &mut Generator {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.field))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for &mut Generator {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.elements(length, &[]))
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.elements(fields.len(), fields))
    }
}

/// The elements of a list, tuple or map, or the fields of a struct.
struct Elements<'a> {
    generator: &'a mut Generator,
    left: usize,
    /// The names of the remaining fields; empty unless this is a struct.
    names: Names,
    /// The field that holds the elements.
    field: &'static str,
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        self.generator.field = self.names.split_off_first().copied().unwrap_or(self.field);
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.generator.field = self.field;
        seed.deserialize(&mut *self.generator)
    }
}
