//! Zones delay, pace, lose, cut and count the packets between them, and no others. Requires root.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use walrus_faults::{ThrottledLink, ZoneLink, ZoneTraffic, Zones, or_skip};

const BYTES: u64 = 2 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns three zones with a node each. The clients are in the first.
fn three_zones() -> Option<(Zones, [ThrottledLink; 3])> {
    let mut zones = or_skip(Zones::create(3, 0))?;
    let links = [1, 2, 3].map(|node| ThrottledLink::connect(node).unwrap());
    (0..).zip(&links).for_each(|(zone, link)| zones.place(link, zone).unwrap());
    Some((zones, links))
}

/// Sends [`BYTES`] from the clients to a node.
fn upload(link: &ThrottledLink) {
    let listener = link.within(|| Ok(TcpListener::bind((link.address(), 0)).unwrap())).unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || io::copy(&mut io::repeat(0).take(BYTES), &mut stream).unwrap());
        assert_eq!(io::copy(&mut listener.accept().unwrap().0, &mut io::sink()).unwrap(), BYTES);
    });
}

#[test]
fn only_the_pair_with_a_round_trip_has_it_and_only_while_the_zones_exist() {
    let send_buffers = || std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").unwrap();
    let Some((zones, [a, b, c])) = three_zones() else { return };
    zones.set_link(1, 2, ZoneLink { round_trip: ROUND_TRIP, ..ZoneLink::default() }).unwrap();

    let far = c.round_trip_to(&b).unwrap();
    assert!(far >= ROUND_TRIP, "{far:?}");
    // A ping over this link would time out.
    zones.set_link(1, 2, ZoneLink { round_trip: Duration::from_hours(1), ..ZoneLink::default() }).unwrap();
    a.round_trip_to(&b).expect("the other pairs have no delay");
    let raised = send_buffers();
    assert_eq!(b.within(|| Ok(send_buffers())).unwrap(), raised);

    drop(zones);
    c.round_trip_to(&b).expect("the delay has ended");
    assert_ne!(send_buffers(), raised);
    Zones::create(3, 1).expect("the names are free again");
}

#[test]
fn a_link_keeps_to_its_speed_and_counts_only_what_crosses_it() {
    let Some((zones, [a, b, _c])) = three_zones() else { return };
    upload(&a);
    assert_eq!(zones.traffic(), ZoneTraffic::default());
    assert!(zones.sent_by_clients().unwrap() > BYTES);

    zones.set_link(0, 1, ZoneLink { bytes_per_s: Some(2 * BYTES), ..ZoneLink::default() }).unwrap();
    let started = Instant::now();
    upload(&b);
    assert!(started.elapsed() > Duration::from_millis(500), "{:?}", started.elapsed());
    let ZoneTraffic { node_bytes, client_bytes } = zones.traffic();
    assert!(node_bytes == 0 && (BYTES..BYTES * 5 / 4).contains(&client_bytes), "{node_bytes} and {client_bytes}");
}

#[test]
fn a_link_loses_its_share_and_a_cut_zone_everything() {
    let Some((zones, [a, b, c])) = three_zones() else { return };
    let bind = |link: &ThrottledLink| link.within(|| Ok(UdpSocket::bind((link.address(), 0)).unwrap())).unwrap();
    let [sender, receiver] = [&a, &b].map(bind);
    // The router reads a zone's packets in order, so it has seen them all once a later one has reached the third zone.
    let passed_of_1000 = || {
        let before = zones.traffic().node_bytes;
        (0..1000).for_each(|_| _ = sender.send_to(&[0; 972], receiver.local_addr().unwrap()).unwrap());
        a.round_trip_to(&c).unwrap();
        (zones.traffic().node_bytes - before) / 1000
    };
    a.round_trip_to(&b).unwrap();

    zones.cut(1);
    assert_eq!(passed_of_1000(), 0);
    zones.restore(1);
    assert_eq!(passed_of_1000(), 1000);
    zones.set_link(0, 1, ZoneLink { loss: 0.2, ..ZoneLink::default() }).unwrap();
    let passed = passed_of_1000();
    assert!((740..860).contains(&passed), "{passed}");

    // Each segment of 1,448 bytes now has 52 bytes of headers.
    zones.set_link(0, 1, ZoneLink { loss: 1e-9, ..ZoneLink::default() }).unwrap();
    upload(&b);
    assert!(zones.traffic().client_bytes > BYTES * 103 / 100, "{:?}", zones.traffic());
}
