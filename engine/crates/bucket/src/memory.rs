//! An object store in memory, for tests and the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::{BucketError, Objects, Response, Upload};

/// Answers each request at once. Clones share their objects.
#[derive(Clone, Default)]
pub struct MemoryObjects(Arc<Mutex<BTreeMap<String, Bytes>>>);

impl MemoryObjects {
    /// Locks the objects by key, to inspect or to damage them.
    pub fn contents(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.0.lock()
    }
}

impl Objects for MemoryObjects {
    fn put(&self, key: &str, bytes: Bytes) -> Response<()> {
        self.contents().insert(key.to_owned(), Bytes::copy_from_slice(&bytes));
        Box::pin(ready(Ok(())))
    }

    fn begin_upload(&self, key: &str) -> Response<Box<dyn Upload>> {
        let upload = MemoryUpload { objects: self.clone(), key: key.to_owned(), parts: Vec::new() };
        Box::pin(ready(Ok(Box::new(upload) as Box<dyn Upload>)))
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> Response<Bytes> {
        let found = self.contents().get(key).cloned().ok_or_else(|| BucketError::NotFound(key.to_owned()));
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        Box::pin(ready(found.map(|bytes| bytes.slice(bytes.len().min(start as usize)..bytes.len().min(end as usize)))))
    }

    fn list(&self, folder: &str) -> Response<Vec<String>> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let contents = self.contents();
        let names: BTreeSet<_> =
            contents.keys().filter_map(|key| key.strip_prefix(&prefix)?.split('/').next()).collect();
        // Some stores do not list in ascending order, so nothing may depend on it.
        Box::pin(ready(Ok(names.into_iter().rev().map(str::to_owned).collect())))
    }

    fn delete(&self, key: &str) -> Response<()> {
        self.contents().remove(key);
        Box::pin(ready(Ok(())))
    }
}

struct MemoryUpload {
    objects: MemoryObjects,
    key: String,
    parts: Vec<Bytes>,
}

impl Upload for MemoryUpload {
    fn put_part(&mut self, bytes: Bytes) -> Response<()> {
        self.parts.push(bytes);
        Box::pin(ready(Ok(())))
    }

    fn complete(self: Box<Self>) -> Response<()> {
        self.objects.put(&self.key, self.parts.concat().into())
    }
}
