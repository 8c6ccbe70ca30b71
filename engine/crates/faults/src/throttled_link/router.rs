//! The thread that carries frames between the TAP devices of the zones, and delays, paces, drops and counts them.
//!
//! ```text
//!  device of zone a ──read──▶ cut? lost? queue full? ──▶ queue from a to b ──when due──▶ device of zone b
//! ```
//!
//! A frame can hold 64 KiB of a TCP stream that the kernel has not segmented. It is one packet here, with one header.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::zones::{ZoneLink, ZoneTraffic};
use super::{CLIENTS, NOWHERE};

/// A frame begins with a `virtio_net_hdr` and an Ethernet header. The last byte of a MAC address is its node's number.
const VIRTIO_HEADER_BYTES: usize = 10;
const DESTINATION_AT: usize = VIRTIO_HEADER_BYTES + 5;
const SOURCE_AT: usize = VIRTIO_HEADER_BYTES + 11;
const PROTOCOL_AT: usize = VIRTIO_HEADER_BYTES + 12;
const HEADER_BYTES: usize = VIRTIO_HEADER_BYTES + 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
const FRAME_BYTES_MAX: usize = 128 << 10;

/// A link with a speed drops a packet that would wait longer than this for its turn.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(100);
/// Frames that are read from one device before due ones are delivered again.
const READS_PER_TURN: usize = 16;

/// The devices, by zone, and what the thread shares with [`Zones`](super::Zones).
#[derive(Debug)]
pub(super) struct Router {
    pub(super) devices: Vec<File>,
    state: Mutex<State>,
}

#[derive(Debug)]
pub(super) struct State {
    /// The zone of each node, by its number.
    pub(super) zone_of: [u8; 256],
    pub(super) is_cut: Vec<bool>,
    /// The direction from one zone to another is `directions[from][to]`.
    pub(super) directions: Vec<Vec<Direction>>,
    pub(super) traffic: ZoneTraffic,
    /// The packets that were dropped because their link's queue was full.
    pub(super) overflows: u64,
    random: u64,
}

#[derive(Debug, Default)]
pub(super) struct Direction {
    pub(super) link: ZoneLink,
    /// When the link will have sent all that it has accepted.
    free_at: Option<Instant>,
    /// Frames with the times of their arrival.
    queue: VecDeque<(Instant, Vec<u8>)>,
}

impl Router {
    pub(super) fn new(devices: Vec<File>, clients_zone: u8) -> Router {
        let from_one = |_| devices.iter().map(|_| Direction::default()).collect();
        let state = State {
            zone_of: [clients_zone; 256],
            is_cut: vec![false; devices.len()],
            directions: devices.iter().map(from_one).collect(),
            traffic: ZoneTraffic::default(),
            overflows: 0,
            random: 0x9e37_79b9_7f4a_7c15,
        };
        Router { devices, state: Mutex::new(state) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries frames until the other end of `stop` is closed.
    pub(super) fn run(&self, stop: &PipeReader) {
        wake_punctually();
        let descriptors = self.devices.iter().map(File::as_fd).chain([stop.as_fd()]);
        let mut polled: Vec<PollFd<'_>> = descriptors.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let mut buffer = vec![0; FRAME_BYTES_MAX];

        while polled[self.devices.len()].revents().is_empty() {
            let mut state = self.state();
            for (from, mut device) in self.devices.iter().enumerate() {
                let reads = if polled[from].revents().is_empty() { 0 } else { READS_PER_TURN };
                for _ in 0..reads {
                    let Ok(length) = device.read(&mut buffer) else { break };
                    self.route(&mut state, from, &buffer[..length]);
                }
            }
            let next_at = self.deliver_due(&mut state);
            drop(state);

            let wait = next_at.map(|at| at.saturating_duration_since(Instant::now()));
            let timeout = wait.and_then(|wait| Timespec::try_from(wait).ok());
            // After a signal, the next turn finds nothing to read.
            let _ = poll(&mut polled, timeout.as_ref());
        }
    }

    fn route(&self, state: &mut State, from: usize, frame: &[u8]) {
        match frame.get(PROTOCOL_AT..HEADER_BYTES) {
            Some(protocol) if protocol == IPV4 => state.accept(from, frame),
            // Real zones resolve no addresses of each other. A lost request would turn a silent cut into an error.
            Some(protocol) if protocol == ARP => {
                (0..self.devices.len()).filter(|to| *to != from).for_each(|to| self.deliver(to, frame));
            }
            _ => {}
        }
    }

    /// Delivers the frames that have arrived, and returns when the next one will.
    fn deliver_due(&self, state: &mut State) -> Option<Instant> {
        let now = Instant::now();
        for from_one in &mut state.directions {
            for (to, direction) in from_one.iter_mut().enumerate() {
                while let Some((_, frame)) = direction.queue.pop_front_if(|(at, _)| *at <= now) {
                    self.deliver(to, &frame);
                }
            }
        }
        state.directions.iter().flatten().filter_map(|direction| Some(direction.queue.front()?.0)).min()
    }

    fn deliver(&self, zone: usize, frame: &[u8]) {
        // If the kernel has no memory for the frame, it is lost, as on any network.
        let _ = (&self.devices[zone]).write(frame);
    }
}

impl State {
    /// Queues and counts an IP packet, unless its link drops it.
    fn accept(&mut self, from: usize, frame: &[u8]) {
        let destination = frame[DESTINATION_AT];
        let to = usize::from(self.zone_of[usize::from(destination)]);
        // A bridge floods a frame whose destination it does not know, and sends multicast reports of its own.
        let is_multicast = frame[VIRTIO_HEADER_BYTES] & 1 == 1;
        let is_stray = to == from || destination == NOWHERE || is_multicast;
        let is_lost = self.next_random() < self.directions[from][to].link.loss;
        if is_stray || is_lost || self.is_cut[from] || self.is_cut[to] {
            return;
        }

        let direction = &mut self.directions[from][to];
        let bytes = (frame.len() - HEADER_BYTES) as u64;
        let Some(arrives_at) = direction.schedule(bytes, Instant::now()) else {
            self.overflows += 1;
            return;
        };
        direction.queue.push_back((arrives_at, frame.to_vec()));

        if destination == CLIENTS || frame[SOURCE_AT] == CLIENTS {
            self.traffic.client_bytes += bytes;
        } else {
            self.traffic.node_bytes += bytes;
        }
    }

    /// Returns a number from 0 to below 1, by Marsaglia's xorshift.
    fn next_random(&mut self) -> f64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl Direction {
    /// Returns when a packet that is sent `now` arrives, or `None` if the queue is full.
    fn schedule(&mut self, bytes: u64, now: Instant) -> Option<Instant> {
        let delay = self.link.round_trip / 2;
        let Some(bytes_per_s) = self.link.bytes_per_s else { return Some(now + delay) };

        let starts_at = self.free_at.map_or(now, |free_at| free_at.max(now));
        if starts_at - now > QUEUE_TIME_MAX {
            return None;
        }
        let sent_at = starts_at + Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64);
        self.free_at = Some(sent_at);
        Some(sent_at + delay)
    }
}

/// Keeps the timer's slack and busy cores from adding to the delay. Without root, the priority stays as it is.
fn wake_punctually() {
    // SAFETY: all zeros are a valid `sched_param`, which outlives the call. Both calls change only this thread.
    unsafe {
        libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong);
        let mut priority: libc::sched_param = std::mem::zeroed();
        priority.sched_priority = 1;
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_FIFO, &raw const priority);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_take_turns_at_the_speed_of_the_link_until_its_queue_is_full() {
        let link = ZoneLink { round_trip: Duration::from_millis(20), bytes_per_s: Some(1_000_000), loss: 0.0 };
        let mut direction = Direction { link, ..Direction::default() };
        let start = Instant::now();
        let mut arrival_ms = |sent_ms| {
            let arrives_at = direction.schedule(60_000, start + Duration::from_millis(sent_ms))?;
            Some(((arrives_at - start).as_secs_f64() * 1e3).round() as u64)
        };
        assert_eq!([0, 0, 0, 30, 500].map(&mut arrival_ms), [Some(70), Some(130), None, Some(190), Some(570)]);
    }
}
