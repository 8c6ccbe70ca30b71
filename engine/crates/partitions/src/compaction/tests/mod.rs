//! Tests of the parts of a pass. Only `swaps` needs a broker.

mod batches;
mod planning;
mod records;
mod sizes;
