//! Parses the `BOOTSTRAP` option and checks that every broker of its clusters answers a `Metadata` request.
//!
//! librdkafka would report every problem as a timeout, and would not notice one unreachable broker among several.
//! This crate has neither TLS nor SASL, so that it builds in seconds. Its caller asks the brokers of a secured cluster.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use walrus_properties::{Properties, Security};

/// Timeout for connecting, and for the response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A `Metadata` request of version 4 with correlation id 1, without a client id, for no topics.
const REQUEST: [u8; 19] = [0, 0, 0, 15, 0, 3, 0, 4, 0, 0, 0, 1, 255, 255, 0, 0, 0, 0, 0];
/// The greeting of another protocol, read as a length, is larger than this.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;
const SYNTAX: &str =
    "write a cluster as [NAME=]HOST:PORT,HOST:PORT[@PROPERTIES_FILE] and separate clusters with a space";

/// A cluster of `BOOTSTRAP`.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The name that the user gave, or `cluster-a`, `cluster-b` and so on.
    pub name: String,
    /// Comma-separated `host:port` pairs.
    pub bootstrap: String,
    /// Its `client.properties`, if that asks for TLS or a login.
    pub properties: Option<PathBuf>,
    /// The value of `security.protocol`.
    pub protocol: &'static str,
    /// The names of the properties that have no effect.
    pub unused: Vec<String>,
}

/// What a broker says about its cluster.
#[derive(Debug)]
pub struct Metadata {
    /// The advertised address of each broker.
    pub brokers: Vec<String>,
    pub cluster_id: String,
}

/// Parses clusters of the form `[NAME=][HOST:PORT,...][@FILE]`, and their files. Returns at least one.
pub fn parse_clusters(texts: &[String]) -> Result<Vec<Cluster>, String> {
    let mut clusters: Vec<Cluster> = Vec::new();
    for (letter, text) in ('a'..).zip(texts.iter().flat_map(|text| text.split_whitespace())) {
        let (text, file) = text.split_once('@').map_or((text, None), |(text, file)| (text, Some(Path::new(file))));
        let unnamed = format!("cluster-{letter}");
        let (name, bootstrap) = text.split_once('=').unwrap_or((&unnamed, text));
        let is_plain = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        // The results use `raw` and `null` for the ceilings.
        if !is_plain || ["raw", "null"].contains(&name) || clusters.iter().any(|other| other.name == name) {
            return Err(format!("cannot name a cluster `{name}`; choose another name of letters, digits and dashes"));
        }
        clusters.push(Cluster::new(name, bootstrap, file).map_err(|error| format!("{name}: {error}"))?);
    }
    if clusters.is_empty() {
        return Err(format!("BOOTSTRAP is empty; {SYNTAX}"));
    }
    Ok(clusters)
}

/// Returns the TLS and SASL settings in a `client.properties`, and its other properties.
pub fn read_properties(file: &Path) -> Result<(Security, Properties), String> {
    let read = || {
        let text = std::fs::read_to_string(file).map_err(|error| format!("{error}; {SYNTAX}"))?;
        let mut properties = Properties::parse(&text)?;
        Ok((properties.take_security()?, properties))
    };
    read().map_err(|error: String| format!("{}: {error}", file.display()))
}

/// Returns the replication factor for clusters with these names and numbers of brokers. That is 3 by default, or the
/// size of the smallest cluster if it has fewer brokers.
pub fn replicas(wanted: Option<&str>, sizes: &[(&str, usize)]) -> Result<usize, String> {
    let smallest = sizes.iter().min_by_key(|(_, brokers)| *brokers);
    let Some(text) = wanted else { return Ok(smallest.map_or(3, |(_, brokers)| 3.min(*brokers))) };
    let Some(count) = text.parse().ok().filter(|count: &usize| *count > 0) else {
        return Err(format!("invalid REPLICAS `{text}`; give the number of replicas per partition, such as 3"));
    };
    match smallest {
        Some((name, brokers)) if *brokers < count => {
            Err(format!("REPLICAS={count} needs {count} brokers, but {name} has {brokers}; lower REPLICAS"))
        }
        _ => Ok(count),
    }
}

impl Cluster {
    fn new(name: &str, bootstrap: &str, file: Option<&Path>) -> Result<Cluster, String> {
        let mut bootstrap = bootstrap.to_owned();
        let mut security = Security::default();
        let mut unused = Vec::new();
        if let Some(file) = file {
            let mut properties;
            (security, properties) = read_properties(file)?;
            if bootstrap.is_empty() {
                let missing = || format!("{} has no bootstrap.servers; {SYNTAX}", file.display());
                bootstrap = properties.take("bootstrap.servers").ok_or_else(missing)?.replace(' ', "");
            }
            unused = properties.unused().into_iter().map(str::to_owned).collect();
        }

        for address in bootstrap.split(',') {
            if address.contains('/') || address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
                return Err(format!("`{address}` is not a host and a port; {SYNTAX}"));
            }
        }
        let properties = file.filter(|_| security != Security::default()).map(Path::to_owned);
        Ok(Cluster { name: name.to_owned(), bootstrap, properties, protocol: security.protocol(), unused })
    }

    /// Checks that the bootstrap addresses accept connections, which needs neither TLS nor a login.
    pub fn reach(&self) -> Result<(), String> {
        for address in self.bootstrap.split(',') {
            connect(address).map_err(|why| format!("{}: {address} {why}", self.name))?;
        }
        Ok(())
    }

    /// Contacts every bootstrap address and every advertised address, and returns the number of brokers.
    ///
    /// `metadata` asks one address, as [`plaintext_metadata`] does.
    pub fn count_brokers(&self, metadata: impl Fn(&str) -> Result<Metadata, String>) -> Result<usize, String> {
        count_brokers(&self.bootstrap, metadata).map_err(|error| format!("{}: {error}", self.name))
    }
}

fn count_brokers(bootstrap: &str, metadata: impl Fn(&str) -> Result<Metadata, String>) -> Result<usize, String> {
    let mut first: Option<Metadata> = None;
    for address in bootstrap.split(',') {
        let found = metadata(address).map_err(|why| format!("{address} {why}"))?;
        if first.as_ref().is_some_and(|first| first.cluster_id != found.cluster_id) {
            return Err(format!("the addresses {bootstrap} belong to different clusters; {SYNTAX}"));
        }
        first.get_or_insert(found);
    }
    let Metadata { brokers, cluster_id } = first.expect("splitting yields at least one address");
    for address in &brokers {
        let why = match metadata(address) {
            Ok(found) if found.cluster_id == cluster_id => continue,
            Ok(_) => "belongs to another cluster".to_owned(),
            Err(why) => why,
        };
        return Err(format!(
            "a broker advertises {address}, which {why}. It must advertise an address that this machine can reach \
             (Kafka: advertised.listeners, Walrus: --client-advertise-host)"
        ));
    }
    Ok(brokers.len())
}

/// Opens a connection. An error completes a sentence whose subject is the address.
pub fn connect(address: &str) -> Result<TcpStream, String> {
    let connect = || {
        let mut failure = io::ErrorKind::NotFound.into();
        let mut addresses = address.to_socket_addrs()?;
        let stream = addresses.find_map(|to| TcpStream::connect_timeout(&to, TIMEOUT).map_err(|e| failure = e).ok());
        stream.ok_or(failure)
    };
    connect().map_err(|error: io::Error| format!("is unreachable ({error}); check the address and the broker"))
}

/// Requests the metadata without TLS or a login. An error completes a sentence whose subject is the address.
pub fn plaintext_metadata(address: &str) -> Result<Metadata, String> {
    let mut stream = connect(address)?;
    let mut exchange = || {
        stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.write_all(&REQUEST)).ok()?;
        let length = Some(number::<4>(&mut stream)?).filter(|length| *length <= RESPONSE_BYTES_MAX)?;
        let mut response = vec![0; length as usize];
        stream.read_exact(&mut response).ok()?;
        // The correlation id is followed by the throttle time.
        parse(response.strip_prefix(&REQUEST[8..12])?.get(4..)?)
    };
    exchange().ok_or_else(|| {
        "does not answer Kafka requests in plaintext; if it needs TLS or a login, add @client.properties".to_owned()
    })
}

fn parse(mut bytes: &[u8]) -> Option<Metadata> {
    let mut brokers = Vec::new();
    for _ in 0..number::<4>(&mut bytes)? {
        let _id = number::<4>(&mut bytes)?;
        let host = string(&mut bytes)?;
        let port = number::<4>(&mut bytes)?;
        let _rack = string(&mut bytes)?;
        brokers.push(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") });
    }
    Some(Metadata { cluster_id: string(&mut bytes)?, brokers }).filter(|found| !found.brokers.is_empty())
}

fn number<const BYTES: usize>(input: &mut impl Read) -> Option<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes[4 - BYTES..]).ok()?;
    Some(u32::from_be_bytes(bytes))
}

/// Reads a string. Null becomes the empty string.
fn string(bytes: &mut &[u8]) -> Option<String> {
    let length = Some(number::<2>(bytes)?).filter(|length| *length != 0xffff).unwrap_or(0);
    Some(String::from_utf8_lossy(bytes.split_off(..length as usize)?).into_owned())
}
