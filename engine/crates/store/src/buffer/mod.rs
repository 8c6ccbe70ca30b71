//! The memory that holds records from their append until they are written and replicated.

mod arena;
pub(crate) mod batch;
pub(crate) mod pool;
