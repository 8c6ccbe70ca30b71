//! The settings that are network addresses: hosts, listeners, and the addresses of other nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use walrus_common::address::{host_port, without_brackets};
use walrus_metadata::state::DEFAULT_LISTENER;

use super::validate::require;
use super::{Config, ConfigError};

/// The reason why a wildcard address is rejected where an advertised one is needed.
const NOT_WILDCARD: &str = "0.0.0.0 and [::] cannot be advertised, because other machines cannot connect \
                                       to them; use a reachable host name or address of this machine";

/// A client port, and the address under which the clients that use it reach this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerConfig {
    /// Identifies the listener across nodes. A client receives the addresses of the listener that it connected to.
    pub name: String,
    pub host: String,
    /// 0 picks a free port.
    pub port: u16,
    /// Defaults to the listen address, or to the advertised peer host if that is a wildcard.
    pub advertised_host: Option<String>,
    /// Defaults to the bound port.
    pub advertised_port: Option<u16>,
    /// Turns TLS off in secure mode.
    pub plaintext: bool,
    /// Defaults to SASL in secure mode.
    pub auth: Option<Auth>,
}

/// How a listener in secure mode identifies its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Auth {
    /// By a password, which they prove with SASL or `AUTH`.
    Sasl,
    /// By the subject of a certificate from `--client-ca`.
    Certificate,
    /// Not at all: every client is `User:ANONYMOUS`.
    Anonymous,
}

impl FromStr for ListenerConfig {
    type Err = String;

    /// Parses `NAME=HOST:PORT[,advertise=HOST:PORT][,plaintext][,auth=sasl|cert|none]`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let named = parts.next().and_then(|first| first.split_once('='));
        let (name, address) = named.ok_or("expected NAME=HOST:PORT, such as inside=0.0.0.0:9092")?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)) {
            return Err("a listener's name consists of letters, digits, `-` and `_`".into());
        }
        let split = |address| split_address(address).ok_or_else(|| format!("`{address}` is not HOST:PORT"));
        let (host, port) = split(address)?;

        let mut advertised = None;
        let mut plaintext = false;
        let mut auth = None;
        for option in parts {
            match option.split_once('=') {
                Some(("advertise", address)) if advertised.is_none() => match split(address)? {
                    (host, _) if is_wildcard(host) => return Err(NOT_WILDCARD.into()),
                    (_, 0) => return Err("port 0 cannot be advertised; use the port that clients connect to".into()),
                    (host, port) => advertised = Some((host.to_owned(), port)),
                },
                Some(("auth", "sasl")) if auth.is_none() => auth = Some(Auth::Sasl),
                Some(("auth", "cert")) if auth.is_none() => auth = Some(Auth::Certificate),
                Some(("auth", "none")) if auth.is_none() => auth = Some(Auth::Anonymous),
                None if option == "plaintext" && !plaintext => plaintext = true,
                _ => {
                    return Err(format!(
                        "unexpected `{option}`; expected advertise=HOST:PORT, plaintext or auth=sasl|cert|none, each \
                         at most once, and each listener needs its own flag"
                    ));
                }
            }
        }
        if plaintext && auth == Some(Auth::Certificate) {
            return Err("auth=cert needs TLS; remove `plaintext`".into());
        }

        let (advertised_host, advertised_port) = advertised.unzip();
        // A host name is advertised as it is, not as the address that it resolves to here.
        let advertised_host = advertised_host.or_else(|| (!is_wildcard(host)).then(|| host.to_owned()));
        Ok(ListenerConfig {
            name: name.to_owned(),
            host: host.to_owned(),
            port,
            advertised_host,
            advertised_port,
            plaintext,
            auth,
        })
    }
}

impl ListenerConfig {
    /// Returns the `host:port` to advertise, given the `bound` address and the host that other nodes connect to.
    pub fn advertised(&self, bound: SocketAddr, peer_host: &str) -> String {
        match &self.advertised_host {
            Some(host) => host_port(host, self.advertised_port.unwrap_or(bound.port())),
            None if bound.ip().is_unspecified() => host_port(peer_host, bound.port()),
            None => bound.to_string(),
        }
    }
}

impl Config {
    /// Returns the listeners. Without `--listener`, the `--client-*` flags define one.
    pub fn client_listeners(&self) -> Vec<ListenerConfig> {
        if !self.listeners.is_empty() {
            return self.listeners.clone();
        }
        vec![ListenerConfig {
            name: DEFAULT_LISTENER.into(),
            host: self.client_host.clone(),
            port: self.client_port,
            advertised_host: self.client_advertise_host.clone(),
            advertised_port: None,
            plaintext: false,
            auth: None,
        }]
    }

    /// Returns the admin port to try if `--admin-port` is not set, where 0 is any free port.
    ///
    /// The default is the client port minus 1000, but only for the customary client ports from 9000 to 9999. For an
    /// arbitrary client port, the result could be the client or peer port of a node that starts later on this machine.
    pub fn default_admin_port(&self) -> u16 {
        match self.client_listeners()[0].port {
            port @ 9000..=9999 => port - 1000,
            _ => 0,
        }
    }

    /// Returns the host to advertise to other nodes.
    pub fn peer_host(&self) -> &str {
        self.raft_advertise_host.as_ref().unwrap_or(&self.raft_host)
    }

    /// Returns true if the flags name other nodes.
    pub fn has_peers(&self) -> bool {
        !self.seeds.is_empty() || !self.join.is_empty()
    }

    pub(crate) fn validate_addresses(&self) -> Result<(), ConfigError> {
        let client_host = self.client_advertise_host.as_deref().unwrap_or_default();
        for (host, flag) in [(self.peer_host(), "--raft-advertise-host"), (client_host, "--client-advertise-host")] {
            require(!is_wildcard(host), flag, NOT_WILDCARD)?;
        }
        require(is_host(self.peer_host()), "--raft-advertise-host", "must be a host name or address without a port")?;
        let use_listener = "must be a host name or address without a port; to advertise another port, use \
                            --listener default=HOST:PORT,advertise=HOST:PORT";
        require(is_host(client_host), "--client-advertise-host", use_listener)?;
        for (addresses, flag) in [(&self.join, "--join"), (&self.seeds, "--seeds")] {
            let are_addresses = addresses.iter().all(|address| split_address(address).is_some());
            require(are_addresses, flag, "must be host:port, or several separated by commas")?;
        }
        let one_seed = "needs two or more nodes, because a single seed that lost its disk would found a second \
                        cluster; a single-node broker needs no seeds";
        require(self.seeds.len() != 1, "--seeds", one_seed)?;
        require(are_distinct(&self.seeds), "--seeds", "lists an address twice")?;
        let names = self.listeners.iter().map(|listener| &listener.name);
        require(are_distinct(names), "--listener", "two listeners have the same name")?;
        let advertised = self.listeners.iter().filter_map(|it| it.advertised_host.as_ref().zip(it.advertised_port));
        require(are_distinct(advertised), "--listener", "two listeners advertise the same address")
    }
}

fn are_distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.into_iter().all(|item| seen.insert(item))
}

/// Splits `host:port`. Returns `None` if either part is missing or malformed.
fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':').filter(|(host, _)| !host.is_empty() && is_host(host))?;
    Some((host, port.parse().ok()?))
}

/// Returns true for a host name or IP address without a port or scheme.
fn is_host(host: &str) -> bool {
    !host.contains([':', '/', '=', ' ']) || host_port(host, 0).parse::<SocketAddr>().is_ok()
}

/// Returns true for `0.0.0.0` and `::`.
fn is_wildcard(host: &str) -> bool {
    without_brackets(host).parse().is_ok_and(|address: IpAddr| address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn a_listener_advertises_the_given_address_or_a_reachable_default() {
        for (text, bound, advertised) in [
            ("a=0.0.0.0:9092,advertise=example.org:19092", "0.0.0.0:9092", "example.org:19092"),
            ("a=[::]:9092,advertise=[::1]:19092", "[::]:9092", "[::1]:19092"),
            ("a=0.0.0.0:9092", "0.0.0.0:9092", "node1:9092"),
            ("a=myhost:0", "10.0.0.1:40000", "myhost:40000"),
        ] {
            let listener: ListenerConfig = text.parse().expect("is valid");
            assert_eq!(listener.advertised(bound.parse().expect("an address"), "node1"), advertised);
        }
    }

    #[test]
    fn a_malformed_listener_is_rejected_with_the_reason() {
        for (text, reason) in [
            ("PLAINTEXT://:9092", "expected NAME=HOST:PORT"),
            ("=host:1", "name"),
            ("a=host", "not HOST:PORT"),
            ("a=:9092", "not HOST:PORT"),
            ("a=host:65536", "not HOST:PORT"),
            ("a=host:1,b=host:2", "its own flag"),
            ("a=host:1,advertise=x:1,advertise=y:1", "unexpected"),
            ("a=host:1,auth=none,auth=cert", "at most once"),
            ("a=host:1,auth=kerberos", "auth=sasl|cert|none"),
            ("a=host:1,auth=cert,plaintext", "needs TLS"),
            ("a=host:1,advertise=host", "not HOST:PORT"),
            ("a=host:1,advertise=0.0.0.0:1", "cannot be advertised"),
            ("a=host:1,advertise=[::]:1", "cannot be advertised"),
            ("a=host:1,advertise=host:0", "cannot be advertised"),
        ] {
            let error = text.parse::<ListenerConfig>().expect_err(text);
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn contradictory_listeners_and_seeds_are_rejected() {
        let is_accepted = |flags: &str| {
            Config::try_parse_from(format!("walrus --insecure {flags}").split(' '))
                .is_ok_and(|config| config.validate().is_ok())
        };
        assert!(is_accepted("--listener a=h:1 --listener b=h:2,advertise=x:2 --seeds a:1,b:1"));
        for flags in [
            "--listener a=h:1 --listener a=h:2",
            "--listener a=h:1,advertise=x:1 --listener b=h:2,advertise=x:1",
            "--listener a=h:1 --client-port 2",
            "--seeds a:1",
            "--seeds a:1,a:1",
            "--seeds a:1,b",
        ] {
            assert!(!is_accepted(flags), "{flags}");
        }
    }
}
