//! Runs the test kit's clients on the simulated network.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use walrus_common::sim::random;
use walrus_testkit::environment::Environment;
use walrus_testkit::history::Nanos;

use crate::client::{Client, REPLY_TIMEOUT};
use crate::load::{Shared, now};

#[derive(Clone)]
pub struct Simulated {
    pub shared: Rc<Shared>,
    pub reply_timeout: Duration,
}

impl Simulated {
    pub fn new(shared: &Rc<Shared>) -> Self {
        Simulated { shared: Rc::clone(shared), reply_timeout: REPLY_TIMEOUT }
    }
}

impl Environment for Simulated {
    type Stream = Client;

    async fn connect(&self, node: u64) -> io::Result<Client> {
        Client::connect(node).await
    }

    async fn call(&self, client: &mut Client, frame: &[u8], length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
        client.send(frame).await?;
        timeout(self.reply_timeout, client.read_frame(length)).await?
    }

    fn send_later(&self, mut client: Client, frame: Vec<u8>, delay: Duration) {
        tokio::task::spawn_local(async move {
            sleep(delay).await;
            // The connection stays open until the reply, so that the node does not cancel the request.
            let _ = client.call_kafka(&frame).await;
        });
    }

    async fn sleep(&self, time: Duration) {
        sleep(time).await;
    }

    fn now(&self) -> Nanos {
        now()
    }

    fn random(&self) -> u64 {
        random::next()
    }

    fn nodes(&self) -> Vec<u64> {
        self.shared.bootstrap_nodes()
    }

    fn is_stopped(&self) -> bool {
        self.shared.stop.get()
    }

    fn has_group_extensions(&self) -> bool {
        self.shared.has_group_extensions
    }
}
