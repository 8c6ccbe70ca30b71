//! The messages of a login.

use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request SaslHandshakeRequest<'a> {
        mechanism: &'a str,
    }
    response SaslHandshakeResponse<'a> {
        error_code: Code,
        mechanisms: Vec<&'a str>,
    }
}

message! {
    request SaslAuthenticateRequest<'a> {
        auth_bytes: &'a [u8],
    }
    response SaslAuthenticateResponse<'a> {
        error_code: Code,
        error_message: Option<&'a str>,
        auth_bytes: &'a [u8],
        session_lifetime_ms: i64 [1..],
    }
}
