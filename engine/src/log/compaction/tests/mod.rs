//! Tests of the parts of a pass that need no broker.

mod batches;
mod planning;
mod records;
mod sizes;
