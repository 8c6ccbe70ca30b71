//! The messages of delegation tokens.

use crate::kafka::errors::Code;
use crate::kafka::wire::message;

message! {
    request CreateDelegationTokenRequest<'a> {
        owner_principal_type: Option<&'a str> [3..],
        owner_principal_name: Option<&'a str> [3..],
        renewers: Vec<Principal<'a>>,
        max_lifetime_ms: i64,
    }
    request Principal<'a> {
        principal_type: &'a str,
        principal_name: &'a str,
    }
    response CreateDelegationTokenResponse {
        error_code: Code,
        principal_type: String,
        principal_name: String,
        token_requester_principal_type: String [3..],
        token_requester_principal_name: String [3..],
        issue_timestamp_ms: i64,
        expiry_timestamp_ms: i64,
        max_timestamp_ms: i64,
        token_id: String,
        hmac: Vec<u8>,
        throttle_time_ms: i32,
    }
}

message! {
    request RenewDelegationTokenRequest<'a> {
        hmac: &'a [u8],
        renew_period_ms: i64,
    }
    request ExpireDelegationTokenRequest<'a> {
        hmac: &'a [u8],
        expiry_time_period_ms: i64,
    }
    response ExpiryResponse {
        error_code: Code,
        expiry_timestamp_ms: i64,
        throttle_time_ms: i32,
    }
}

message! {
    request DescribeDelegationTokenRequest<'a> {
        owners: Option<Vec<Principal<'a>>>,
    }
    response DescribeDelegationTokenResponse {
        error_code: Code,
        tokens: Vec<DescribedDelegationToken>,
        throttle_time_ms: i32,
    }
    response DescribedDelegationToken {
        principal_type: String,
        principal_name: String,
        token_requester_principal_type: String [3..],
        token_requester_principal_name: String [3..],
        issue_timestamp: i64,
        expiry_timestamp: i64,
        max_timestamp: i64,
        token_id: String,
        hmac: Vec<u8>,
        renewers: Vec<DescribedRenewer>,
    }
    response DescribedRenewer {
        principal_type: String,
        principal_name: String,
    }
}
