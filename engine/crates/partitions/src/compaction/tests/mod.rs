//! Tests of the parts of a pass. Those of the swap need a running node, and are in `engine/tests/in_process`.

mod batches;
mod planning;
mod records;
mod sizes;
