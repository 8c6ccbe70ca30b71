//! Runs the test kit's clients over TCP.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use walrus_testkit::environment::Environment;
use walrus_testkit::history::{Nanos, now};

use super::kafka_client::connect;
use super::rng::Rng;

/// An environment whose futures block their thread.
#[derive(Clone)]
pub struct Blocking {
    nodes: Vec<(u64, String)>,
    reply_timeout: Duration,
    rng: Arc<Mutex<Rng>>,
    stop: Arc<AtomicBool>,
}

impl Blocking {
    pub fn new(nodes: Vec<(u64, String)>, reply_timeout: Duration, stop: Arc<AtomicBool>) -> Self {
        Blocking { nodes, reply_timeout, rng: Arc::new(Mutex::new(Rng(now()))), stop }
    }
}

/// Runs a future that waits only through [`Blocking`].
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let Poll::Ready(output) = pin!(future).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the future needs a runtime")
    };
    output
}

fn exchange(stream: &mut TcpStream, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
    stream.write_all(frame)?;
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix)?;
    let mut body = vec![0; length(prefix) as usize];
    stream.read_exact(&mut body)?;
    Ok(body.into())
}

impl Environment for Blocking {
    type Stream = TcpStream;

    async fn connect(&self, node: u64) -> io::Result<TcpStream> {
        let (_, address) = self.nodes.iter().find(|(id, _)| *id == node).expect("a node of the cluster");
        let stream = connect(address)?;
        stream.set_read_timeout(Some(self.reply_timeout))?;
        Ok(stream)
    }

    async fn call(&self, stream: &mut TcpStream, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
        exchange(stream, frame, length)
    }

    fn send_later(&self, mut stream: TcpStream, frame: Vec<u8>, delay: Duration) {
        std::thread::spawn(move || {
            std::thread::sleep(delay);
            exchange(&mut stream, &frame, u32::from_be_bytes)
        });
    }

    async fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now(&self) -> Nanos {
        now()
    }

    fn random(&self) -> u64 {
        self.rng.lock().next()
    }

    fn nodes(&self) -> Vec<u64> {
        self.nodes.iter().map(|(id, _)| *id).collect()
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}
