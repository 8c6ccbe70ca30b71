//! Parses the `BOOTSTRAP` option and checks that every broker of its clusters answers a `Metadata` request.
//!
//! librdkafka would report every problem as a timeout, and would not notice one unreachable broker among several.
//! This crate has no dependencies, so that it builds in seconds.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// Timeout for connecting, and for the response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A `Metadata` request of version 4 with correlation id 1, without a client id, for no topics.
const REQUEST: [u8; 19] = [0, 0, 0, 15, 0, 3, 0, 4, 0, 0, 0, 1, 255, 255, 0, 0, 0, 0, 0];
/// The greeting of another protocol, read as a length, is larger than this.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;
const SYNTAX: &str = "write a cluster as [NAME=]HOST:PORT,HOST:PORT and separate clusters with a space";

/// A cluster that answered.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The name that the user gave, or `cluster-a`, `cluster-b` and so on.
    pub name: String,
    /// Comma-separated `host:port` pairs.
    pub bootstrap: String,
    pub brokers: usize,
}

struct Metadata {
    /// The advertised address of each broker.
    brokers: Vec<String>,
    cluster_id: String,
}

/// Checks the clusters, each given as `[NAME=]HOST:PORT,...`, and returns them with the replication factor. That is 3
/// by default, or the size of the smallest cluster if it has fewer brokers.
pub fn probe(texts: &[String], replicas: Option<&str>) -> Result<(Vec<Cluster>, usize), String> {
    let parse = |text: &str| {
        let count = text.parse().ok().filter(|count: &usize| *count > 0);
        count.ok_or_else(|| format!("invalid REPLICAS `{text}`; give the number of replicas per partition, such as 3"))
    };
    let replicas = replicas.map(parse).transpose()?;
    let mut clusters: Vec<Cluster> = Vec::new();
    for (letter, text) in ('a'..).zip(texts.iter().flat_map(|text| text.split_whitespace())) {
        let unnamed = format!("cluster-{letter}");
        let (name, bootstrap) = text.split_once('=').unwrap_or((&unnamed, text));
        let is_plain = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        // The results use `raw` and `null` for the ceilings.
        if !is_plain || ["raw", "null"].contains(&name) || clusters.iter().any(|other| other.name == name) {
            return Err(format!("cannot name a cluster `{name}`; choose another name of letters, digits and dashes"));
        }
        let brokers = count_brokers(bootstrap).map_err(|error| format!("{name}: {error}"))?;
        clusters.push(Cluster { name: name.to_owned(), bootstrap: bootstrap.to_owned(), brokers });
    }
    let Some(Cluster { name, brokers, .. }) = clusters.iter().min_by_key(|cluster| cluster.brokers).cloned() else {
        return Err(format!("BOOTSTRAP is empty; {SYNTAX}"));
    };
    match replicas.unwrap_or(brokers.min(3)) {
        count if count <= brokers => Ok((clusters, count)),
        count => Err(format!("REPLICAS={count} needs {count} brokers, but {name} has {brokers}; lower REPLICAS")),
    }
}

/// Contacts every bootstrap address and every advertised address, and returns the number of brokers.
fn count_brokers(bootstrap: &str) -> Result<usize, String> {
    let mut first: Option<Metadata> = None;
    for address in bootstrap.split(',') {
        if address.contains('/') || address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
            return Err(format!("`{address}` is not a host and a port; {SYNTAX}"));
        }
        let found = metadata(address).map_err(|why| format!("{address} {why}; check the address and the broker"))?;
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
            "a broker advertises {address}, which {why}; make it advertise an address that this machine can reach \
             (Kafka: advertised.listeners, Walrus: --client-advertise-host)"
        ));
    }
    Ok(brokers.len())
}

/// Requests the metadata. An error completes a sentence whose subject is the address.
fn metadata(address: &str) -> Result<Metadata, String> {
    let connect = || {
        let mut failure = io::ErrorKind::NotFound.into();
        let mut addresses = address.to_socket_addrs()?;
        let stream = addresses.find_map(|to| TcpStream::connect_timeout(&to, TIMEOUT).map_err(|e| failure = e).ok());
        stream.ok_or(failure)
    };
    let mut stream = connect().map_err(|error: io::Error| format!("is unreachable ({error})"))?;
    let mut exchange = || {
        stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.write_all(&REQUEST)).ok()?;
        let length = Some(number::<4>(&mut stream)?).filter(|length| *length <= RESPONSE_BYTES_MAX)?;
        let mut response = vec![0; length as usize];
        stream.read_exact(&mut response).ok()?;
        // The correlation id is followed by the throttle time.
        parse(response.strip_prefix(&REQUEST[8..12])?.get(4..)?)
    };
    exchange().ok_or_else(|| "does not answer Kafka requests (TLS and SASL are not supported)".to_owned())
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
