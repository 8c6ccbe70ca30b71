//! Tests of `walrus-server`.

mod fetch;
mod fetch_min_bytes;
mod fetch_read;
mod forwarded_appends;
mod gate;
mod leaders;
mod lookup;
mod old_routes;
mod share_session;
mod text_requests;
