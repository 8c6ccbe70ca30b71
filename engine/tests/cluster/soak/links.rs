//! The links between the three zones, which always have a delay, and are sometimes full.

use std::thread::sleep;
use std::time::Duration;

use walrus_common::types::Durability;
use walrus_faults::{ZoneLink, Zones};
use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::history::History;

use crate::support::load::Load;
use crate::support::rng::Rng;

/// A node's zone is then its [rack](walrus_testkit::transactions::rack_of).
const ZONES: u8 = 3;
const PAIRS: [(u8, u8); 3] = [(0, 1), (0, 2), (1, 2)];
/// From zones of one region to neighbouring regions.
const ROUND_TRIPS_MS: [u64; 3] = [2, 10, 30];
/// The ordinary load alone overflows such a link now and then. The flood keeps it full.
const LIMITED_BYTES_PER_S: u64 = 1_000_000;
/// The flood has about 1 MB in flight.
const FLOOD_PRODUCERS: usize = 4;
const FLOOD_BATCH_RECORDS: u64 = 1_500;
/// Long enough for a timeout between the nodes to mistake the full links for a failure.
const FILL_TIME: Duration = Duration::from_secs(4);

/// The zones, and the current round trip between any two of them.
pub struct Links {
    zones: Zones,
    round_trip: Duration,
}

/// The topic whose producers fill the links during one minute of the soak test, and what they have sent.
pub struct Flood {
    pub topic: String,
    pub history: History,
}

/// Links with a limited speed, and the producers that fill them.
pub struct FullLinks<'a> {
    links: &'a Links,
    producers: Vec<Load>,
    overflows_before: u64,
}

impl Links {
    /// Returns `None` if this machine cannot have zones.
    pub fn create(network: &Network) -> Option<Self> {
        Some(Links { zones: network.split_into_zones(ZONES)?, round_trip: Duration::ZERO })
    }

    pub fn draw_round_trip(&mut self, rng: &mut Rng) {
        self.round_trip = Duration::from_millis(rng.one_of(&ROUND_TRIPS_MS));
        self.set_speed(None);
        println!("round trip between zones: {} ms", self.round_trip.as_millis());
    }

    /// Limits the speed, and writes to the flood's topic as fast as the links allow. Returns when the queues have had time
    /// to fill.
    pub fn fill(&self, cluster: &Cluster, flood: &Flood) -> FullLinks<'_> {
        let overflows_before = self.zones.overflows();
        self.set_speed(Some(LIMITED_BYTES_PER_S));
        let start = |_| Load::produce_batches(cluster.addresses(), &flood.topic, FLOOD_BATCH_RECORDS);
        let producers = (0..FLOOD_PRODUCERS).map(start).collect();
        sleep(FILL_TIME);
        FullLinks { links: self, producers, overflows_before }
    }

    fn set_speed(&self, bytes_per_s: Option<u64>) {
        let link = ZoneLink { round_trip: self.round_trip, bytes_per_s, loss: 0.0 };
        for (first, second) in PAIRS {
            self.zones.set_link(first, second, link).expect("the link can be changed");
        }
    }
}

impl Flood {
    pub fn create(cluster: &Cluster, number: u64, durability: Durability) -> Self {
        let topic = format!("flood-{number}");
        cluster.register(&topic, &[&format!("durability={durability}"), "segment_entries=20000", "rotate=load"]);
        Flood { topic, history: History::default() }
    }
}

impl FullLinks<'_> {
    /// Stops the producers and lifts the limit. Returns true if a link was really full, so that its queue overflowed.
    pub fn finish(self, flood: &mut Flood) -> bool {
        // Without the limit, the producers that are stopped last would write far more than the checker can take.
        self.producers.into_iter().for_each(|producer| flood.history.merge(producer.finish()));
        self.links.set_speed(None);

        let overflows = self.links.zones.overflows() - self.overflows_before;
        println!("  the full links dropped {overflows} packets");
        overflows > 0
    }
}
