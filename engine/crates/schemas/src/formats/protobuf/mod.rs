//! Protobuf's binary encoding.
//!
//! `prost-reflect` decodes a message into a tree that can be 200 times its size, so [`Reader::measure`] checks it
//! first. The JSON is written here, because the library would unpack an `Any` outside these limits, and would fail if
//! it does not know the type. It is close to Protobuf's own, but fields keep their names and all integers are numbers.

mod schema;
mod source;

use chrono::{DateTime, SecondsFormat};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
};

use super::{DEPTH_MAX, Json, TOO_DEEP, TOO_LARGE, take, varint, zigzag};
use crate::{Framed, Source};

/// Upper estimates of the memory in a decoded tree: for a message with a few fields, and for any value.
const MESSAGE_BYTES: usize = 1 << 10;
const VALUE_BYTES: usize = 128;

const NO_MESSAGE: &str = "it names a message type that the schema does not have, or lacks the message indexes";

pub(crate) struct Protobuf(FileDescriptor);

impl Protobuf {
    pub(super) fn parse(sources: &[Source]) -> Result<(Self, usize), String> {
        schema::build(sources).map(|(file, bytes)| (Protobuf(file), bytes))
    }

    /// Returns the full name of the message's type.
    pub(super) fn decode(&self, framed: &Framed<'_>, memory_bytes: usize, json: &mut Json) -> Result<String, String> {
        let Framed { mut header_rest, mut data, .. } = *framed;
        let types = self.message_types(header_rest.as_mut().unwrap_or(&mut data)).unwrap_or_default();
        let mut reader = Reader { json, bytes_left: memory_bytes };
        let message = match &types[..] {
            [only] => reader.decode(only.clone(), data)?,
            // The registry library of KafkaJS writes no indexes.
            [] if self.0.messages().len() == 1 => {
                reader.only_fit(&self.0.messages().collect::<Vec<_>>(), framed.data)?.ok_or(NO_MESSAGE)?
            }
            [] => return Err(NO_MESSAGE.into()),
            several => reader.only_fit(several, data)?.ok_or_else(|| {
                let names: Vec<_> = several.iter().map(MessageDescriptor::full_name).collect();
                format!("its type is {}, depending on the serializer", names.join(" or "))
            })?,
        };
        reader.message(&message)?;
        Ok(message.descriptor().full_name().to_owned())
    }

    /// Reads the message indexes, and returns the types that they can mean. They are the path to a type through the
    /// nested messages. The empty path is the first message.
    fn message_types(&self, indexes: &mut &[u8]) -> Option<Vec<MessageDescriptor>> {
        let mut next = || usize::try_from(zigzag(indexes).ok()?).ok();
        let count = next().filter(|count| *count <= DEPTH_MAX)?;
        let mut types = vec![self.0.messages().nth(if count == 0 { 0 } else { next()? })?];
        for _ in 1..count {
            let index = next()?;
            types = types.iter().flat_map(|parent| children_at(parent, index)).collect();
        }
        Some(types)
    }
}

/// Returns the nested types that a serializer may give this index. Serializers differ in whether they count the types of
/// map entries. A registry's text can also have moved some of the maps before the nested types.
fn children_at(parent: &MessageDescriptor, index: usize) -> impl Iterator<Item = MessageDescriptor> {
    let declared = parent.child_messages().enumerate().filter(|(_, child)| !child.is_map_entry()).enumerate();
    declared.filter_map(move |(lowest, (highest, child))| (lowest..=highest).contains(&index).then_some(child))
}

struct Reader<'a> {
    json: &'a mut Json,
    /// The memory that further trees may take.
    bytes_left: usize,
}

impl Reader<'_> {
    fn decode(&mut self, descriptor: MessageDescriptor, data: &[u8]) -> Result<DynamicMessage, String> {
        self.measure(Some(&descriptor), &mut &*data, self.json.depth() + 1)?;
        DynamicMessage::decode(descriptor, data).map_err(|error| error.to_string())
    }

    /// Decodes `data` if exactly one of the types has all its fields.
    fn only_fit(&mut self, types: &[MessageDescriptor], data: &[u8]) -> Result<Option<DynamicMessage>, String> {
        let mut fits = Vec::new();
        for candidate in types {
            match self.decode(candidate.clone(), data) {
                Ok(message) if message.unknown_fields().next().is_none() => fits.push(message),
                // A limit does not show that the type is wrong.
                Err(problem) if problem == TOO_LARGE || problem == TOO_DEEP => return Err(problem),
                _ => {}
            }
        }
        Ok(fits.pop().filter(|_| fits.is_empty()))
    }

    fn charge(&mut self, bytes: usize) -> Result<(), String> {
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(TOO_LARGE)?;
        Ok(())
    }

    /// Charges for the tree of a message, up to the end of `input` or of a group. An unknown group has no descriptor.
    fn measure(&mut self, message: Option<&MessageDescriptor>, input: &mut &[u8], depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP.into());
        }
        self.charge(MESSAGE_BYTES)?;

        while !input.is_empty() {
            self.charge(VALUE_BYTES)?;
            let tag = varint(input)?;
            let known = message.zip(u32::try_from(tag >> 3).ok());
            let field = known.and_then(|(message, number)| message.get_field(number));
            // Setting a member of a oneof takes time for each of the others.
            self.charge(field.as_ref().and_then(FieldDescriptor::containing_oneof).map_or(0, |it| it.fields().len()))?;
            let extension = || known.and_then(|(message, number)| message.get_extension(number));
            let kind = field.map(|it| it.kind()).or_else(|| extension().map(|it| it.kind()));

            match tag & 7 {
                0 => _ = varint(input)?,
                1 => _ = take(input, 8)?,
                2 => {
                    let size = varint(input)?;
                    let mut bytes = take(input, size)?;
                    match kind {
                        Some(Kind::Message(inner)) => self.measure(Some(&inner), &mut bytes, depth + 1)?,
                        None | Some(Kind::String | Kind::Bytes) => self.charge(bytes.len())?,
                        // The rest are packed lists.
                        Some(Kind::Double | Kind::Fixed64 | Kind::Sfixed64) => {
                            self.charge(bytes.len() / 8 * VALUE_BYTES)?;
                        }
                        Some(Kind::Float | Kind::Fixed32 | Kind::Sfixed32) => {
                            self.charge(bytes.len() / 4 * VALUE_BYTES)?;
                        }
                        Some(_) => self.charge(bytes.len() * VALUE_BYTES)?,
                    }
                }
                3 => self.measure(kind.as_ref().and_then(Kind::as_message), input, depth + 1)?,
                // The library rejects the end of a group that has not begun, before it decodes anything after it.
                4 => break,
                5 => _ = take(input, 4)?,
                _ => return Err("it has an invalid wire type".into()),
            }
        }
        Ok(())
    }

    fn message(&mut self, message: &DynamicMessage) -> Result<(), String> {
        let descriptor = message.descriptor();
        let file = descriptor.parent_file();
        if file.name() != schema::DECIMAL && !file.name().starts_with(schema::WELL_KNOWN) {
            return self.fields(message);
        }
        let field = |number| descriptor.get_field(number).expect("a built-in type has its fields");
        let value = |number| message.get_field(&field(number));
        let time = || (value(1).as_i64().unwrap_or_default(), value(2).as_i32().unwrap_or_default());
        match (file.name().trim_start_matches(schema::WELL_KNOWN), descriptor.name()) {
            (schema::DECIMAL, _) => {
                self.json.decimal(bytes_of(&value(1)), value(3).as_i32().unwrap_or_default().into())
            }
            ("any.proto", _) => self.any(&descriptor, value(1).as_str().unwrap_or_default(), bytes_of(&value(2))),
            ("wrappers.proto", _) | ("struct.proto", "Struct" | "ListValue") => self.value(&value(1), &field(1).kind()),
            ("struct.proto", "Value") => match message.fields().find(|(set, _)| set.name() != "null_value") {
                Some((set, value)) => self.value(value, &set.kind()),
                None => self.json.raw("null"),
            },
            // One that is out of range is shown with its fields.
            ("timestamp.proto", _) if let Some(text) = timestamp(time()) => self.json.quoted(text),
            ("duration.proto", _) if let Some(text) = duration(time()) => self.json.quoted(text),
            _ => self.fields(message),
        }
    }

    fn fields(&mut self, message: &DynamicMessage) -> Result<(), String> {
        let descriptor = message.descriptor();
        self.json.open('{')?;
        for field in descriptor.fields() {
            // An absent field writes nothing, so the limit on the JSON would not bound the time for these.
            self.charge(1)?;
            if message.has_field(&field) || !field.supports_presence() {
                self.json.member(field.name())?;
                self.value(&message.get_field(&field), &field.kind())?;
            }
        }
        for (extension, value) in message.extensions() {
            self.json.member(extension.json_name())?;
            self.value(value, &extension.kind())?;
        }
        // A producer can use a newer type than the one whose id it writes.
        let mut unknown = Vec::new();
        message.unknown_fields().for_each(|field| field.encode(&mut unknown));
        if !unknown.is_empty() {
            self.json.member("@unknown")?;
            self.json.bytes(&unknown)?;
        }
        self.json.close('}')
    }

    fn any(&mut self, any: &MessageDescriptor, url: &str, data: &[u8]) -> Result<(), String> {
        self.json.open('{')?;
        self.json.member("@type")?;
        self.json.string(url)?;
        self.json.member("value")?;
        match url.rsplit('/').next().and_then(|name| any.parent_pool().get_message_by_name(name)) {
            Some(descriptor) => self.decode(descriptor, data).and_then(|message| self.message(&message))?,
            None => self.json.bytes(data)?,
        }
        self.json.close('}')
    }

    fn value(&mut self, value: &Value, kind: &Kind) -> Result<(), String> {
        match value {
            Value::Bool(value) => self.json.raw(value),
            Value::I32(number) => self.json.raw(number),
            Value::I64(number) => self.json.raw(number),
            Value::U32(number) => self.json.raw(number),
            Value::U64(number) => self.json.raw(number),
            Value::F32(number) => self.json.float(*number),
            Value::F64(number) => self.json.float(*number),
            Value::String(text) => self.json.string(text),
            Value::Bytes(bytes) => self.json.bytes(bytes),
            Value::EnumNumber(number) => match kind.as_enum().and_then(|symbols| symbols.get_value(*number)) {
                Some(symbol) => self.json.string(symbol.name()),
                None => self.json.raw(number),
            },
            Value::Message(message) => self.message(message),
            Value::List(items) => {
                self.json.open('[')?;
                items.iter().try_for_each(|item| self.json.item().and_then(|()| self.value(item, kind)))?;
                self.json.close(']')
            }
            Value::Map(entries) => {
                let kind = kind.as_message().expect("a map has entries").map_entry_value_field().kind();
                // Sorted, so that `--key` and `diff` see the same text each time.
                let mut entries: Vec<_> = entries.iter().collect();
                entries.sort_unstable_by_key(|(key, _)| *key);
                self.json.open('{')?;
                for (key, value) in entries {
                    self.json.member(&key_text(key))?;
                    self.value(value, &kind)?;
                }
                self.json.close('}')
            }
        }
    }
}

fn bytes_of(value: &Value) -> &[u8] {
    value.as_bytes().map_or(&[], |bytes| bytes)
}

fn timestamp((seconds, nanos): (i64, i32)) -> Option<String> {
    Some(DateTime::from_timestamp(seconds, nanos.try_into().ok()?)?.to_rfc3339_opts(SecondsFormat::AutoSi, true))
}

fn duration((seconds, nanos): (i64, i32)) -> Option<String> {
    let is_valid = nanos.unsigned_abs() < 1_000_000_000 && seconds.signum() * i64::from(nanos) >= 0;
    let sign = if seconds < 0 || nanos < 0 { "-" } else { "" };
    let number = format!("{}.{:09}", seconds.unsigned_abs(), nanos.unsigned_abs());
    is_valid.then(|| format!("{sign}{}s", number.trim_end_matches('0').trim_end_matches('.')))
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
