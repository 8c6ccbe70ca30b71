//! Measurements of many segments and of overload.

mod many_segments;
mod starved;
