//! The zones of a run, and what crosses between them.
//!
//! The delay applies except in a JVM's warm-up. Like the speeds of disks and links, the speed and the loss apply only to the load.

use std::rc::Rc;
use std::time::{Duration, Instant};

use walrus_faults::{ThrottledLink, ZoneLink, ZoneTraffic, Zones};

use crate::error::{RunError, check_stop};
use crate::results::case::Case;
use crate::results::csv::SummaryRow;
use crate::results::flags::Flag;
use crate::results::zones::Zone;

/// A round trip from this length up must measure from 1 to [`ROUND_TRIP_FACTOR_MAX`] times what was asked for. In a
/// shorter one, the time that the kernel takes to wake a thread weighs too much.
const CHECKED_ROUND_TRIP_MIN: Duration = Duration::from_millis(2);
const ROUND_TRIP_FACTOR_MAX: f64 = 1.15;
/// The interval of the heartbeats of Kafka's brokers, which is the longest of either system's.
const IDLE_WINDOW: Duration = Duration::from_secs(2);

/// The zones of a case, which are removed on drop.
#[derive(Debug)]
pub(super) struct CaseZones<'a> {
    case: &'a Case,
    zones: Zones,
}

/// The counters at the start of a load.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counters {
    traffic: ZoneTraffic,
    sent_by_clients: u64,
}

impl<'a> CaseZones<'a> {
    /// Creates the zones, if the case has any, and places the nodes of `links` in them.
    pub(super) fn create(case: &'a Case, links: &[Rc<ThrottledLink>]) -> Result<Option<Self>, walrus_faults::Error> {
        let Some(count) = case.zones else { return Ok(None) };
        let mut zones = Zones::create(count as u8, case.client_zone.unwrap_or_default().0)?;
        for (node, link) in (1..).zip(links) {
            zones.place(link, case.zone_of(node).unwrap_or_default().0)?;
        }

        let zones = CaseZones { case, zones };
        zones.lift_limits()?;
        Ok(Some(zones))
    }

    /// Measures the round trip of each pair of zones, between their first nodes.
    pub(super) fn check_round_trips(&self, links: &[Rc<ThrottledLink>], row: &mut SummaryRow) -> Result<(), RunError> {
        let mut longest = Duration::ZERO;
        for ([first, second], asked) in self.case.zone_pairs() {
            check_stop()?;
            let measured = links[usize::from(first.0)].round_trip_to(&links[usize::from(second.0)])?;
            longest = longest.max(measured);
            if is_wrong(measured, asked) {
                row.flags.add(Flag::WrongRoundTrip);
            }
        }
        row.measured_round_trip_ms = Some(longest.as_secs_f64() * 1e3);
        Ok(())
    }

    pub(super) fn throttle(&self) -> Result<(), walrus_faults::Error> {
        self.set_links(self.case.zone_bytes_per_s, self.case.zone_loss_pct.map_or(0.0, |pct| pct.0 / 100.0))
    }

    /// Removes the delay until the next call of [`Self::throttle`] or [`Self::lift_limits`].
    pub(super) fn remove_delay(&self) -> Result<(), walrus_faults::Error> {
        let link = ZoneLink::default();
        self.case
            .zone_pairs()
            .into_iter()
            .try_for_each(|([first, second], _)| self.zones.set_link(first.0, second.0, link))
    }

    pub(super) fn lift_limits(&self) -> Result<(), walrus_faults::Error> {
        self.set_links(None, 0.0)
    }

    fn set_links(&self, bytes_per_s: Option<u64>, loss: f64) -> Result<(), walrus_faults::Error> {
        for ([first, second], round_trip) in self.case.zone_pairs() {
            self.zones.set_link(first.0, second.0, ZoneLink { round_trip, bytes_per_s, loss })?;
        }
        Ok(())
    }

    pub(super) fn cut(&self, zone: Zone) {
        self.zones.cut(zone.0);
    }

    pub(super) fn restore(&self, zone: Zone) {
        self.zones.restore(zone.0);
    }

    pub(super) fn counters(&self) -> Result<Counters, RunError> {
        Ok(Counters { traffic: self.zones.traffic(), sent_by_clients: self.zones.sent_by_clients()? })
    }

    /// Records the traffic since `before`, in which time `payload_bytes` were acknowledged.
    pub(super) fn account(&self, before: Counters, payload_bytes: u64, row: &mut SummaryRow) -> Result<(), RunError> {
        let after = self.counters()?;
        let node_bytes = after.traffic.node_bytes - before.traffic.node_bytes;
        let client_bytes = after.traffic.client_bytes - before.traffic.client_bytes;

        let per_payload_byte = |bytes: u64| (payload_bytes > 0).then(|| bytes as f64 / payload_bytes as f64);
        row.zone_bytes_per_payload_byte = per_payload_byte(node_bytes + client_bytes);
        row.zone_client_bytes_per_payload_byte = per_payload_byte(client_bytes);
        row.sent_bytes_per_payload_byte = per_payload_byte(after.sent_by_clients - before.sent_by_clients);
        Ok(())
    }

    /// Returns the bytes that have crossed between nodes so far.
    pub(super) fn node_bytes(&self) -> u64 {
        self.zones.traffic().node_bytes
    }

    /// Returns the bytes per second between the nodes of a cluster without clients. It takes the quieter of two
    /// windows, because the first may still have the end of the load.
    pub(super) fn idle_bytes_per_s(&self) -> Result<f64, RunError> {
        let window = || -> Result<f64, RunError> {
            check_stop()?;
            let started = Instant::now();
            let before = self.node_bytes();
            std::thread::sleep(IDLE_WINDOW);
            Ok((self.node_bytes() - before) as f64 / started.elapsed().as_secs_f64())
        };
        Ok(window()?.min(window()?))
    }
}

fn is_wrong(measured: Duration, asked: Duration) -> bool {
    asked >= CHECKED_ROUND_TRIP_MIN && !(asked..=asked.mul_f64(ROUND_TRIP_FACTOR_MAX)).contains(&measured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_from_2_ms_up_may_be_up_to_15_percent_longer() {
        let of = |(measured, asked)| is_wrong(Duration::from_micros(measured), Duration::from_micros(asked));
        assert_eq!([(1999, 2000), (2290, 2000), (2310, 2000), (1500, 1000)].map(of), [true, false, true, false]);
    }
}
