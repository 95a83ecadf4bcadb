//! Validates the binary encoding of Protocol Buffers in one pass, without building the message.
//!
//! It accepts what `prost` decodes, and also checks the required fields of proto2.

use std::collections::{BTreeMap, BTreeSet};

use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Cardinality, DescriptorPool, Kind, MessageDescriptor};

/// Deepest nesting of messages and groups, as in `prost`.
const DEPTH_MAX: usize = 100;

/// Most singular submessages whose required fields are tracked at once. A later occurrence of a singular field is
/// merged into the earlier one, so its check must wait. The items of lists and maps are checked one by one.
const TRACKED_MAX: usize = 20_000;

/// Most memory that validating one message takes, apart from the set of required field numbers seen.
pub(super) const TRACKED_BYTES_MAX: usize = TRACKED_MAX * 1_500;

/// The field number of the value in a map entry.
const MAP_VALUE: u32 = 2;

/// The messages of a schema. They refer to each other by index.
pub(super) struct Layout {
    messages: Vec<Message>,
    top: usize,
    has_required: bool,
}

struct Message {
    fields: BTreeMap<u32, Field>,
    /// The number and full name of each required field.
    required: BTreeMap<u32, String>,
}

struct Field {
    name: String,
    value: Type,
    shape: Shape,
    /// The key under which a submessage is tracked: the field's number. All members of a oneof use the number of its
    /// first member, because they replace each other.
    slot: u32,
    /// Whether the field is an extension. Required fields inside an extension aren't checked.
    is_extension: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Number(WireType),
    String,
    Bytes,
    Message(usize),
    Group(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Singular,
    List,
    Map,
}

/// The state of the required-field check for one message.
#[derive(Default)]
struct RequiredCheck<'a> {
    required: BTreeSet<u32>,
    /// Singular submessages by slot, each with its field number and type.
    children: BTreeMap<u32, (u32, usize, RequiredCheck<'a>)>,
    /// The first required field that an item of a list or map lacks.
    missing: Option<&'a str>,
}

struct Decoder<'a> {
    layout: &'a Layout,
    depth: usize,
    tracked: usize,
}

impl Layout {
    pub(super) fn new(pool: &DescriptorPool, top: &MessageDescriptor) -> Self {
        let indexes: BTreeMap<_, _> = pool.all_messages().map(|it| it.full_name().to_owned()).zip(0..).collect();
        let type_of = |kind: Kind, is_group: bool| match kind {
            Kind::Message(message) if is_group => Type::Group(indexes[message.full_name()]),
            Kind::Message(message) => Type::Message(indexes[message.full_name()]),
            Kind::String => Type::String,
            Kind::Bytes => Type::Bytes,
            number => Type::Number(number.wire_type()),
        };
        let shape = |is_list, is_map| match (is_list, is_map) {
            (_, true) => Shape::Map,
            (true, _) => Shape::List,
            _ => Shape::Singular,
        };

        let message = |message: MessageDescriptor| {
            let extensions = message.extensions().map(|it| {
                let value = type_of(it.kind(), it.is_group());
                let shape = shape(it.is_list(), it.is_map());
                (it.number(), Field { name: it.name().to_owned(), value, shape, slot: it.number(), is_extension: true })
            });
            let fields = message.fields().map(|it| {
                let value = type_of(it.kind(), it.is_group());
                let shape = shape(it.is_list(), it.is_map());
                let first = it.containing_oneof().and_then(|oneof| oneof.fields().next());
                let slot = first.map_or(it.number(), |first| first.number());
                (it.number(), Field { name: it.name().to_owned(), value, shape, slot, is_extension: false })
            });
            let required = message.fields().filter(|it| it.cardinality() == Cardinality::Required);
            Message {
                fields: extensions.chain(fields).collect(),
                required: required.map(|it| (it.number(), it.full_name().to_owned())).collect(),
            }
        };

        let messages: Vec<Message> = pool.all_messages().map(message).collect();
        let has_required = messages.iter().any(|message| !message.required.is_empty());
        Self { messages, top: indexes[top.full_name()], has_required }
    }

    pub(super) fn check(&self, mut data: &[u8]) -> Result<(), String> {
        let mut seen = RequiredCheck::default();
        Decoder { layout: self, depth: 0, tracked: 0 }.fields(Some(self.top), &mut data, None, &mut seen)?;
        self.missing(self.top, &seen).map_or(Ok(()), |field| Err(format!("{field} is required")))
    }

    /// The first required field that a complete message or one of its submessages lacks.
    fn missing<'a>(&'a self, index: usize, seen: &RequiredCheck<'a>) -> Option<&'a str> {
        let own = self.messages[index].required.iter().find(|(number, _)| !seen.required.contains(number));
        let nested = || seen.children.values().find_map(|(_, index, child)| self.missing(*index, child));
        own.map(|(_, name)| name.as_str()).or(seen.missing).or_else(nested)
    }
}

impl<'a> Decoder<'a> {
    /// Reads fields up to the end of `data`, or up to the end tag of `group`. `index` is `None` for an unknown group.
    fn fields(
        &mut self,
        index: Option<usize>,
        data: &mut &[u8],
        group: Option<u32>,
        seen: &mut RequiredCheck<'a>,
    ) -> Result<(), String> {
        let message = index.map(|index| &self.layout.messages[index]);
        while !data.is_empty() || group.is_some() {
            let (number, wire_type) = decode_key(data).map_err(|error| error.to_string())?;
            if wire_type == WireType::EndGroup && group == Some(number) {
                break;
            }
            let Some((message, field)) = message.and_then(|it| Some((it, it.fields.get(&number)?))) else {
                self.skip(number, wire_type, data)?;
                continue;
            };
            self.field(field, number, wire_type, data, seen).map_err(|error| super::in_field(&field.name, &error))?;
            if message.required.contains_key(&number) {
                seen.required.insert(number);
            }
        }
        Ok(())
    }

    fn field(
        &mut self,
        field: &Field,
        number: u32,
        wire_type: WireType,
        data: &mut &[u8],
        seen: &mut RequiredCheck<'a>,
    ) -> Result<(), String> {
        if seen.children.get(&field.slot).is_some_and(|(member, ..)| *member != number) {
            seen.children.remove(&field.slot);
        }

        let (index, group) = match (field.value, wire_type) {
            (Type::Number(expected), _) if wire_type == expected => return self.skip(number, wire_type, data),
            (Type::Number(item), WireType::LengthDelimited) if field.shape == Shape::List => {
                let mut packed = delimited(data)?;
                while !packed.is_empty() {
                    self.skip(number, item, &mut packed)?;
                }
                return Ok(());
            }
            (Type::Bytes, WireType::LengthDelimited) => return delimited(data).map(drop),
            (Type::String, WireType::LengthDelimited) => {
                return str::from_utf8(delimited(data)?).map(drop).map_err(|_| "the string isn't UTF-8".to_owned());
            }
            // `prost` ignores the wire type of a map entry.
            (Type::Message(index), _) if wire_type == WireType::LengthDelimited || field.shape == Shape::Map => {
                (index, None)
            }
            (Type::Group(index), WireType::StartGroup) => (index, Some(number)),
            _ => return Err(format!("the wire type {wire_type:?} doesn't fit the field's type")),
        };

        // A later occurrence of a singular submessage is merged into this one, so its required fields are checked at
        // the end.
        let is_checked = self.layout.has_required && !field.is_extension;
        if is_checked && field.shape == Shape::Singular {
            self.tracked += usize::from(!seen.children.contains_key(&field.slot));
            if self.tracked > TRACKED_MAX {
                return Err(format!("it has more than {TRACKED_MAX} submessages outside of lists and maps, the limit"));
            }
            let (.., child) =
                seen.children.entry(field.slot).or_insert_with(|| (number, index, RequiredCheck::default()));
            return self.nested(Some(index), data, group, child);
        }

        // Any other submessage is complete once it has been read.
        let mut item = RequiredCheck::default();
        let tracked = self.tracked;
        if field.shape == Shape::Map {
            // An entry without a value holds an empty message.
            let value = self.layout.messages[index].fields.get(&MAP_VALUE).map(|field| field.value);
            if let (true, Some(Type::Message(value))) = (is_checked, value) {
                item.children.insert(MAP_VALUE, (MAP_VALUE, value, RequiredCheck::default()));
            }
            // A map entry doesn't count towards the depth. It can't hold a map directly, so the recursion stays
            // limited.
            self.fields(Some(index), &mut delimited(data)?, None, &mut item)?;
        } else {
            self.nested(Some(index), data, group, &mut item)?;
        }
        self.tracked = tracked;
        if is_checked && seen.missing.is_none() {
            seen.missing = self.layout.missing(index, &item);
        }
        Ok(())
    }

    /// Reads a submessage or a group.
    fn nested(
        &mut self,
        index: Option<usize>,
        data: &mut &[u8],
        group: Option<u32>,
        seen: &mut RequiredCheck<'a>,
    ) -> Result<(), String> {
        if self.depth == DEPTH_MAX {
            return Err(format!("messages are nested more than {DEPTH_MAX} deep"));
        }
        self.depth += 1;
        match group {
            Some(_) => self.fields(index, data, group, seen)?,
            None => self.fields(index, &mut delimited(data)?, None, seen)?,
        }
        self.depth -= 1;
        Ok(())
    }

    fn skip(&mut self, number: u32, wire_type: WireType, data: &mut &[u8]) -> Result<(), String> {
        match wire_type {
            WireType::Varint => decode_varint(data).map(drop).map_err(|error| error.to_string()),
            WireType::ThirtyTwoBit => take(data, 4).map(drop),
            WireType::SixtyFourBit => take(data, 8).map(drop),
            WireType::LengthDelimited => delimited(data).map(drop),
            WireType::StartGroup => self.nested(None, data, Some(number), &mut RequiredCheck::default()),
            WireType::EndGroup => Err(format!("group {number} ends without having started")),
        }
    }
}

fn delimited<'d>(data: &mut &'d [u8]) -> Result<&'d [u8], String> {
    let length = decode_varint(data).map_err(|error| error.to_string())?;
    take(data, usize::try_from(length).unwrap_or(usize::MAX))
}

fn take<'d>(data: &mut &'d [u8], bytes: usize) -> Result<&'d [u8], String> {
    data.split_off(..bytes).ok_or_else(|| "the data ends inside a field".to_owned())
}
