//! Translates Kafka's listeners into `--listener` flags.

use super::environment::{Environment, Image, refusal};
use super::{Flag, USE_SECURE_MODE};
use crate::failure::Failure;

const LISTENERS: &str = "KAFKA_LISTENERS";
const ADVERTISED: &str = "KAFKA_ADVERTISED_LISTENERS";
const PROTOCOLS: &str = "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP";
const PLAINTEXT: &str = "PLAINTEXT";

/// One `NAME://HOST:PORT`.
struct Endpoint {
    /// In upper case.
    name: String,
    host: String,
    port: u16,
}

impl Endpoint {
    fn parse(text: &str) -> Option<Self> {
        let (name, address) = text.split_once("://")?;
        let (host, port) = address.rsplit_once(':')?;
        Some(Endpoint { name: name.to_uppercase(), host: host.into(), port: port.parse().ok()? })
    }

    fn default_on(host: &str) -> Self {
        Endpoint { name: PLAINTEXT.into(), host: host.into(), port: 9092 }
    }

    /// Returns `HOST:PORT`, with `any_host` in place of an empty host or a wildcard.
    fn address(&self, any_host: &str) -> String {
        let is_any = matches!(self.host.as_str(), "" | "0.0.0.0" | "[::]");
        format!("{}:{}", if is_any { any_host } else { &self.host }, self.port)
    }
}

/// Returns one flag for each listener that is not the controller's. Without `KAFKA_LISTENERS`, Confluent's image
/// listens on the advertised ports, and the others on 9092.
pub(super) fn translate(variables: &mut Environment, hostname: &str, image: Image) -> Result<Vec<Flag>, Failure> {
    let mut bound = take_endpoints(variables, LISTENERS)?;
    let mut advertised = take_endpoints(variables, ADVERTISED)?;
    if bound.is_empty() && image == Image::Confluent {
        bound.extend(advertised.iter().map(|it| Endpoint {
            name: it.name.clone(),
            host: String::new(),
            port: it.port,
        }));
    }
    if bound.is_empty() {
        bound.push(Endpoint::default_on(""));
        // Bitnami's image advertises the container's host name, which other containers can reach.
        if advertised.is_empty() && image != Image::Bitnami {
            advertised.push(Endpoint::default_on("localhost"));
        }
    }
    for controller in variables.take_list("KAFKA_CONTROLLER_LISTENER_NAMES") {
        bound.retain(|endpoint| !endpoint.name.eq_ignore_ascii_case(&controller));
        advertised.retain(|endpoint| !endpoint.name.eq_ignore_ascii_case(&controller));
    }
    if bound.is_empty() {
        return Err(refusal(LISTENERS, "has no listener for clients; add one, such as PLAINTEXT://:9092"));
    }
    if let Some(unbound) = advertised.iter().find(|one| bound.iter().all(|other| other.name != one.name)) {
        return Err(refusal(ADVERTISED, &format!("there is no listener {}; add it to {LISTENERS}", unbound.name)));
    }
    let protocols = variables.take_list(PROTOCOLS);
    let flag = |listener: &Endpoint| {
        require_plaintext(&listener.name, &protocols)?;
        let public = advertised.iter().find(|endpoint| endpoint.name == listener.name).unwrap_or(listener);
        // Java accepts both IP versions even on 0.0.0.0, and `localhost` may resolve to either.
        let address = listener.address("[::]");
        Ok(("listener", format!("{}={address},advertise={}", listener.name, public.address(hostname))))
    };
    bound.iter().map(flag).collect()
}

fn take_endpoints(variables: &mut Environment, name: &str) -> Result<Vec<Endpoint>, Failure> {
    let invalid = |item: &str| refusal(name, &format!("`{item}` is not NAME://HOST:PORT"));
    variables.take_list(name).iter().map(|item| Endpoint::parse(item).ok_or_else(|| invalid(item))).collect()
}

/// Fails unless the listener is open to every client. Without an entry in `protocols`, its name is its protocol.
fn require_plaintext(listener: &str, protocols: &[String]) -> Result<(), Failure> {
    let mut entries = protocols.iter().filter_map(|entry| entry.split_once(':'));
    let entry = entries.rfind(|(name, _)| name.trim().eq_ignore_ascii_case(listener));
    if entry.map_or(listener, |(_, protocol)| protocol.trim()).eq_ignore_ascii_case(PLAINTEXT) {
        return Ok(());
    }
    Err(refusal(PROTOCOLS, &format!("the listener {listener} must be mapped to {PLAINTEXT}; {USE_SECURE_MODE}")))
}
