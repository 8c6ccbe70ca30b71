//! Parses `--addr` in the forms that Kafka's clients accept.

use std::net::Ipv6Addr;

use walrus_common::address::{host_port, without_brackets};

const DEFAULT_HOST: &str = "127.0.0.1";
const DEFAULT_PORT: u16 = 9091;

/// Converts a comma-separated list of addresses to the form `host:port`. Either part may be left out.
pub(crate) fn parse_list(text: &str) -> Result<String, String> {
    let addresses = text.trim_end_matches(',').split(',').map(|address| parse(address.trim()));
    Ok(addresses.collect::<Result<Vec<_>, _>>()?.join(","))
}

fn parse(text: &str) -> Result<String, String> {
    let (scheme, address) = text.split_once("://").unwrap_or(("tcp", text));
    // Dropping `SSL://` would connect without the encryption that the user has asked for.
    if !["tcp", "kafka", "plaintext"].contains(&scheme.to_ascii_lowercase().as_str()) {
        return Err(format!("give the client port without `{scheme}://`; --tls-ca turns on TLS, and --user logs in"));
    }
    let (host, port) = match address.rsplit_once(':') {
        _ if without_brackets(address).parse::<Ipv6Addr>().is_ok() => (address, Ok(DEFAULT_PORT)),
        Some((host, port)) => (host, port.parse()),
        None if address.bytes().all(|byte| byte.is_ascii_digit()) => ("", address.parse()),
        None => (address, Ok(DEFAULT_PORT)),
    };
    let port = port.map_err(|_| "expected an address such as localhost or 10.0.0.1:9091")?;
    Ok(host_port(if host.is_empty() { DEFAULT_HOST } else { host }, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_parts_are_filled_in_and_security_is_never_dropped() {
        let parsed = parse_list("a, :1,2,PLAINTEXT://b:3,::1,[::1],[::1]:4,");
        assert_eq!(parsed.as_deref(), Ok("a:9091,127.0.0.1:1,127.0.0.1:2,b:3,[::1]:9091,[::1]:9091,[::1]:4"));
        for wrong in ["", "a:", "a:b", "a:70000", "SSL://a:1", "SASL_PLAINTEXT://a:1", "http://a:8091"] {
            assert!(parse_list(wrong).is_err(), "{wrong}");
        }
    }
}
