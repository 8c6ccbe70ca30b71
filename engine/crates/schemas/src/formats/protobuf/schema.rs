//! Builds the descriptors of a Protobuf schema, from `.proto` text or from Base64 of a `FileDescriptorProto`. The
//! serializers for Python and .NET register the latter, and some registries return it as it is.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FileDescriptorProto, MessageOptions,
};
use prost_reflect::{DescriptorPool, FileDescriptor, Kind, MessageDescriptor};

use super::source;
use crate::Source;
use crate::formats::{NAME_BYTES_MAX, TOO_COMPLEX, TOO_LONG};

/// The serializers do not register these imports, because Confluent's registry has them built in.
pub(super) const WELL_KNOWN: &str = "google/protobuf/";
const GOOGLE_TYPE: &str = "google/type/";
pub(super) const DECIMAL: &str = "confluent/type/decimal.proto";
const DECIMAL_SOURCE: &str = r#"syntax = "proto3"; package confluent.type;
    message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }"#;

const NO_EDITIONS: &str = "Protobuf editions are not supported; only proto2 and proto3 are";

/// Maximum number of messages, fields, enums and their values.
const DEFINITIONS_MAX: usize = 10_000;
/// An extension counts as this many, because the library goes through all of them for each unknown field.
const DEFINITIONS_PER_EXTENSION: usize = 20;
/// The estimated memory for a definition, without its names.
const DEFINITION_BYTES: usize = 1 << 10;
/// The estimated memory for a built-in file. The largest, `descriptor.proto`, is rarely imported.
const BUILT_IN_BYTES: usize = 32 << 10;

/// Returns the last of `sources`, and an estimate of the memory of all.
pub(super) fn build(sources: &[Source]) -> Result<(FileDescriptor, usize), String> {
    let mut builder = Builder::default();
    let mut last = String::new();
    for (index, source) in sources.iter().enumerate() {
        if source.name.starts_with(WELL_KNOWN) || source.name.starts_with(GOOGLE_TYPE) || source.name == DECIMAL {
            continue;
        }
        // The name is ours, so that no source can pose as a built-in file.
        last = format!("{index}.proto");
        let mut file = match STANDARD.decode(source.text.trim()) {
            Ok(bytes) => FileDescriptorProto::decode(bytes.as_slice()).map_err(|error| error.to_string())?,
            Err(_) => parse(&last, &source.text)?,
        };
        file.name = Some(last.clone());
        file.dependency.iter().try_for_each(|import| builder.add_built_in(import))?;
        builder.add(file)?;
    }
    if let Some(entry) = builder.pool.all_messages().find(|message| message.is_map_entry() && !is_map_entry(message)) {
        return Err(format!("{} is not a valid entry of a map", entry.full_name()));
    }
    Ok((builder.pool.get_file_by_name(&last).expect("the last source has no name, and so was added"), builder.bytes))
}

fn parse(name: &str, text: &str) -> Result<FileDescriptorProto, String> {
    let text = source::reduce(text)?;
    if text.trim_start().starts_with("edition") {
        return Err(NO_EDITIONS.into());
    }
    protox_parse::parse(name, &text).or_else(|error| parse_without_labels(name, &text).ok_or_else(|| error.to_string()))
}

/// Karapace 6.2.0 prints a proto2 descriptor without `optional`, which only the grammar of proto3 allows.
fn parse_without_labels(name: &str, text: &str) -> Option<FileDescriptorProto> {
    let (_, definitions) = text.split_once(r#""proto2""#)?;
    let text = format!(r#"syntax = "proto3"{definitions}"#);
    Some(FileDescriptorProto { syntax: None, ..protox_parse::parse(name, &text).ok()? })
}

/// A registry that turns a descriptor into text may spell out a map's entry type, with `option map_entry = true`.
fn marks_map_entry(options: &MessageOptions) -> bool {
    let mut spelled = options.uninterpreted_option.iter().filter(|option| option.identifier_value() == "true");
    options.map_entry() || spelled.any(|option| option.name.iter().map(|name| &name.name_part).eq(["map_entry"]))
}

/// The library relies on this when it decodes, and a descriptor need not come from a compiler that has checked it.
fn is_map_entry(entry: &MessageDescriptor) -> bool {
    let Some((key, value)) = entry.get_field(1).zip(entry.get_field(2)) else { return false };
    !matches!(key.kind(), Kind::Float | Kind::Double | Kind::Bytes | Kind::Message(_) | Kind::Enum(_))
        && [key, value].iter().all(|field| !field.is_list() && !field.is_map())
}

#[derive(Default)]
struct Builder {
    pool: DescriptorPool,
    definitions: usize,
    bytes: usize,
}

impl Builder {
    /// Adds an import if it is built in. Any other is a reference, or is needed only for options.
    fn add_built_in(&mut self, import: &str) -> Result<(), String> {
        let name = if import.starts_with(GOOGLE_TYPE) { GOOGLE_TYPE } else { import };
        if self.pool.get_file_by_name(name).is_some() {
            return Ok(());
        }
        if name == GOOGLE_TYPE {
            for import in ["duration", "timestamp", "wrappers"] {
                self.add_built_in(&format!("{WELL_KNOWN}{import}.proto"))?;
            }
            self.add(parse(name, include_str!("google_type.proto"))?)?;
        } else if name == DECIMAL {
            self.add(parse(name, DECIMAL_SOURCE)?)?;
        } else if let Some(file) = DescriptorPool::global().get_file_by_name(name) {
            file.dependencies().try_for_each(|import| self.add_built_in(import.name()))?;
            self.bytes += BUILT_IN_BYTES;
            self.add(file.file_descriptor_proto().clone())?;
        }
        Ok(())
    }

    /// Adds only what decides how data is read. The library would evaluate options and defaults.
    fn add(&mut self, file: FileDescriptorProto) -> Result<(), String> {
        let FileDescriptorProto { name, package, syntax, message_type, enum_type, extension, .. } = file;
        if !matches!(syntax.as_deref(), None | Some("proto2" | "proto3")) {
            return Err(NO_EDITIONS.into());
        }
        // Every file sees all earlier ones, so imports can be neither missing nor circular.
        let dependency = self.pool.files().map(|earlier| earlier.name().to_owned()).collect();
        let mut file = FileDescriptorProto {
            name,
            package,
            dependency,
            message_type,
            enum_type,
            extension,
            syntax,
            ..FileDescriptorProto::default()
        };
        let scope = self.count(0, file.package())?;
        self.bytes += 128 * file.dependency.len();
        file.message_type.iter_mut().try_for_each(|message| self.reduce_message(scope, message))?;
        file.enum_type.iter_mut().try_for_each(|enumeration| self.reduce_enum(scope, enumeration))?;
        file.extension.iter_mut().try_for_each(|field| self.reduce_field(scope, field))?;
        self.pool.add_file_descriptor_proto(file).map_err(|error| error.to_string())
    }

    /// Both parsers limit the nesting of messages.
    fn reduce_message(&mut self, scope: usize, message: &mut DescriptorProto) -> Result<(), String> {
        let scope = self.count(scope, message.name())?;
        let map_entry = message.options.take().is_some_and(|options| marks_map_entry(&options));
        message.options = map_entry.then(|| MessageOptions { map_entry: Some(true), ..MessageOptions::default() });
        message.reserved_name = Vec::new();
        message.reserved_range = Vec::new();
        for range in &mut message.extension_range {
            self.count(scope, "")?;
            range.options = None;
        }
        for oneof in &mut message.oneof_decl {
            self.count(scope, oneof.name())?;
            oneof.options = None;
        }
        message.field.iter_mut().chain(&mut message.extension).try_for_each(|field| self.reduce_field(scope, field))?;
        message.enum_type.iter_mut().try_for_each(|enumeration| self.reduce_enum(scope, enumeration))?;
        message.nested_type.iter_mut().try_for_each(|nested| self.reduce_message(scope, nested))
    }

    fn reduce_field(&mut self, scope: usize, field: &mut FieldDescriptorProto) -> Result<(), String> {
        field.options = None;
        field.default_value = None;
        if field.extendee.is_some() {
            self.definitions += DEFINITIONS_PER_EXTENSION;
        }
        self.count(scope, field.name())?;
        if field.type_name().len().max(field.extendee().len()) > NAME_BYTES_MAX { Err(TOO_LONG.into()) } else { Ok(()) }
    }

    fn reduce_enum(&mut self, scope: usize, enumeration: &mut EnumDescriptorProto) -> Result<(), String> {
        self.count(scope, enumeration.name())?;
        enumeration.options = Some(EnumOptions { allow_alias: Some(true), ..EnumOptions::default() });
        enumeration.reserved_name = Vec::new();
        enumeration.reserved_range = Vec::new();
        for value in &mut enumeration.value {
            self.count(scope, value.name())?;
            value.options = None;
        }
        Ok(())
    }

    /// Counts a definition within a scope whose full name has `scope` bytes. Returns the length of its own.
    fn count(&mut self, scope: usize, name: &str) -> Result<usize, String> {
        let full = scope + 1 + name.len();
        self.definitions += 1;
        self.bytes += DEFINITION_BYTES + 4 * full;
        if self.definitions > DEFINITIONS_MAX {
            return Err(TOO_COMPLEX.into());
        }
        if full > NAME_BYTES_MAX { Err(TOO_LONG.into()) } else { Ok(full) }
    }
}
