//! Writes a JSON object one member at a time.
//!
//! Unlike a `serde_json::Serializer`, it can include a value that is already JSON without parsing it again.

use std::io;

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter};

/// A JSON object that is being appended to a buffer. The name of a member must serialize as a string.
pub(super) struct JsonObject<'a> {
    out: &'a mut Vec<u8>,
    is_empty: bool,
}

impl<'a> JsonObject<'a> {
    pub(super) fn begin(out: &'a mut Vec<u8>) -> io::Result<Self> {
        CompactFormatter.begin_object(out)?;
        Ok(JsonObject { out, is_empty: true })
    }

    pub(super) fn put(&mut self, name: impl Serialize, value: impl Serialize) -> io::Result<()> {
        self.put_name(name)?;
        Ok(serde_json::to_writer(&mut *self.out, &value)?)
    }

    /// Adds a value that is already JSON.
    pub(super) fn put_json(&mut self, name: impl Serialize, json: &str) -> io::Result<()> {
        self.put_name(name)?;
        CompactFormatter.write_raw_fragment(self.out, json)
    }

    /// Adds an array with one object per item. `fill` adds that object's members.
    pub(super) fn put_objects<T>(
        &mut self,
        name: impl Serialize,
        items: impl Iterator<Item = T>,
        fill: impl Fn(&mut JsonObject<'_>, T) -> io::Result<()>,
    ) -> io::Result<()> {
        self.put_name(name)?;
        CompactFormatter.begin_array(self.out)?;
        for (index, item) in items.enumerate() {
            CompactFormatter.begin_array_value(self.out, index == 0)?;
            let mut object = JsonObject::begin(self.out)?;
            fill(&mut object, item)?;
            object.end()?;
        }
        CompactFormatter.end_array(self.out)
    }

    pub(super) fn end(self) -> io::Result<()> {
        CompactFormatter.end_object(self.out)
    }

    fn put_name(&mut self, name: impl Serialize) -> io::Result<()> {
        CompactFormatter.begin_object_key(self.out, self.is_empty)?;
        self.is_empty = false;
        serde_json::to_writer(&mut *self.out, &name)?;
        CompactFormatter.begin_object_value(self.out)
    }
}
