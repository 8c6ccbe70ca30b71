//! Replaces the module `formats` in builds without the decoders.

use crate::Source;

pub(crate) const IS_AVAILABLE: bool = false;

pub(crate) enum Format {}

impl Format {
    pub(crate) fn parse(_: &str, _: &[Source]) -> Result<(Self, usize), String> {
        unreachable!("no address of a registry can be parsed")
    }

    pub(crate) fn decode(&self, _: &crate::Framed<'_>, _: usize) -> Result<crate::Document, String> {
        match *self {}
    }
}
