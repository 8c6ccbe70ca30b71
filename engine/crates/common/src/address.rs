//! Network addresses as text.

/// Formats `host:port`. An IPv6 address may be given with or without brackets.
pub fn host_port(host: &str, port: u16) -> String {
    let host = without_brackets(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Removes the brackets around an IPv6 address.
pub fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_is_accepted_with_or_without_brackets() {
        for host in ["::1", "[::1]"] {
            assert_eq!(host_port(host, 9091), "[::1]:9091");
        }
        assert_eq!(host_port("node1", 9091), "node1:9091");
    }
}
