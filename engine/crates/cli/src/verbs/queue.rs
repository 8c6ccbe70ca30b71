//! `take` and `ack`. The shell keeps its connection from line to line, so it stays the same member of a share group.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;
use walrus_client::AckType;
use walrus_client::protocol::Request;
use walrus_client::protocol::queue::OffsetList;
use walrus_common::types::split_partition;

use crate::failure::Failure;
use crate::session::Session;

pub(super) fn ack_type() -> impl TypedValueParser<Value = AckType> {
    PossibleValuesParser::new(AckType::ALL.map(AckType::name))
        .map(|name| AckType::from_name(name.as_bytes()).expect("clap has checked the name"))
}

impl Session {
    pub(super) fn take(&mut self, topic: &str, group: &str, max_records: u64, wait_ms: u64) -> Result<(), Failure> {
        let records = self.client()?.take(topic, group, max_records, Duration::from_millis(wait_ms))?;
        if records.is_empty() {
            return Err(Failure::NoRecord);
        }
        Ok(self.output.deliveries(split_partition(topic).0, &records)?)
    }

    pub(super) fn ack(&mut self, topic: &str, group: &str, ack_type: AckType, offsets: &str) -> Result<(), Failure> {
        let offsets = OffsetList::parse(offsets.as_bytes()).map_err(|error| Failure::Usage(error.to_string()))?;
        self.client()?.call(&Request::Ack { topic, group, ack_type, offsets })?;
        Ok(self.output.done(json!({ "topic": topic, "group": group }), "")?)
    }
}
