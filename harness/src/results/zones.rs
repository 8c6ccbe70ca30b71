//! The zones of a case: their names, the round trips between them, and the traffic that replication needs.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::case::Case;

const ROUND_TRIPS_GRAMMAR: &str = "expected pairs of different zones, each once, such as \"a-c: 60 ms; b-c: 60 ms\"";

/// A zone, by its index from 0. Its name is a letter, which is also the rack of its nodes and clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Zone(pub u8);

impl Zone {
    pub fn parse(name: &str) -> Option<Zone> {
        match name.trim().as_bytes() {
            [letter @ b'a'..=b'z'] => Some(Zone(letter - b'a')),
            _ => None,
        }
    }
}

impl TryFrom<String> for Zone {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Zone, Self::Error> {
        Zone::parse(&name).ok_or("expected the letter of a zone, such as \"a\"")
    }
}

impl From<Zone> for String {
    fn from(zone: Zone) -> String {
        zone.to_string()
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", char::from(b'a' + self.0))
    }
}

/// The round trips of single pairs of zones. Like events, they are one text. The lower zone of a pair comes first.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RoundTrips(pub Vec<([Zone; 2], Duration)>);

impl TryFrom<String> for RoundTrips {
    type Error = &'static str;

    fn try_from(text: String) -> Result<RoundTrips, Self::Error> {
        let parts = text.split([';', '\n']).filter(|part| !part.trim().is_empty());
        let mut pairs: Vec<_> = parts.map(parse_round_trip).collect::<Option<_>>().ok_or(ROUND_TRIPS_GRAMMAR)?;
        pairs.sort_unstable();

        let has_repeated_pair = pairs.windows(2).any(|two| two[0].0 == two[1].0);
        if pairs.is_empty() || has_repeated_pair {
            return Err(ROUND_TRIPS_GRAMMAR);
        }
        Ok(RoundTrips(pairs))
    }
}

fn parse_round_trip(text: &str) -> Option<([Zone; 2], Duration)> {
    let (names, time) = text.split_once(':')?;
    let (first, second) = names.split_once('-')?;
    let mut pair = [Zone::parse(first)?, Zone::parse(second)?];
    pair.sort_unstable();
    (pair[0] != pair[1]).then_some((pair, humantime::parse_duration(time.trim()).ok()?))
}

impl From<RoundTrips> for String {
    fn from(round_trips: RoundTrips) -> String {
        let text = |([first, second], time): &([Zone; 2], Duration)| {
            format!("{first}-{second}: {} ms", time.as_micros() as f64 / 1e3)
        };
        round_trips.0.iter().map(text).collect::<Vec<_>>().join("; ")
    }
}

impl Case {
    /// Returns the zone of a node, if the case has zones. Ids count from 1.
    pub fn zone_of(&self, node: u32) -> Option<Zone> {
        Some(Zone(((node - 1) % self.zones?) as u8))
    }

    pub fn has_zone(&self, zone: Zone) -> bool {
        u32::from(zone.0) < self.zones.unwrap_or(0)
    }

    /// Returns each pair of zones once, with its round trip.
    pub fn zone_pairs(&self) -> Vec<([Zone; 2], Duration)> {
        let usual = Duration::from_secs_f64(self.round_trip_ms.map_or(0.0, |ms| ms.0) / 1e3);
        let with_round_trip = |pair: [Zone; 2]| {
            let mut stated = self.round_trips.iter().flat_map(|round_trips| &round_trips.0);
            (pair, stated.find(|(other, _)| *other == pair).map_or(usual, |(_, time)| *time))
        };
        let zones = self.zones.unwrap_or(0) as u8;
        let pairs = (0..zones).flat_map(|first| (first + 1..zones).map(move |second| [Zone(first), Zone(second)]));
        pairs.map(with_round_trip).collect()
    }

    /// Returns the same load on nodes that share the loopback interface.
    #[must_use]
    pub fn without_zones(&self) -> Case {
        Case {
            zones: None,
            round_trip_ms: None,
            round_trips: None,
            zone_bytes_per_s: None,
            zone_loss_pct: None,
            client_zone: None,
            leader_zone: None,
            price_per_gb: None,
            about: format!("{} Run without its zones, which this machine cannot model.", self.about),
            ..self.clone()
        }
    }

    /// Returns the fewest followers that are outside their leader's zone, if the replicas are spread over the zones.
    pub fn remote_followers(&self) -> Option<u32> {
        Some(self.replicas - self.replicas.div_ceil(self.zones?))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_overrides_the_round_trip_of_all_and_reads_back_as_it_is_written() {
        let case = Case { zones: Some(3), ..Case::default() }.with("round_trip_ms", &"2 ms".into()).unwrap();
        let case = case.with("round_trips", &"c-b:60ms; a-c: 0.5 ms".into()).unwrap();
        let micros: Vec<u128> = case.zone_pairs().iter().map(|(_, time)| time.as_micros()).collect();
        assert_eq!(micros, [2000, 500, 60_000]);
        assert_eq!(case.parameters()["round_trips"], "a-c: 0.5 ms; b-c: 60 ms");

        for text in ["", "a-a: 1 ms", "a-b: 1 ms; b-a: 2 ms", "a-b: 60", "ab: 1 ms"] {
            assert!(RoundTrips::try_from(text.to_owned()).is_err(), "{text}");
        }
    }
}
