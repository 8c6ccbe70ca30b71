//! Combines the concurrent requests for a node into few calls. A request waits only while the node has the maximum
//! number of calls in flight, never for a timer.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use walrus_common::collections::SmallMap;
use walrus_common::types::NodeId;
use walrus_peer::service::Purpose;

/// Maximum number of calls in flight per node. Each takes a connection, and no more than these are kept open.
const CALLS_MAX: usize = Purpose::Transactions.idle_max();

/// A call that carries several requests.
pub trait Call: Send + Sync + 'static {
    type Request: Send;
    type Response: Send;

    /// Maximum number of requests in one call.
    const BATCH_MAX: usize;

    /// Returns the responses in the order of the requests, or none if the call has failed.
    fn call(&self, node_id: NodeId, requests: Vec<Self::Request>) -> impl Future<Output = Vec<Self::Response>> + Send;
}

struct Queue<C: Call> {
    waiting: VecDeque<(C::Request, oneshot::Sender<C::Response>)>,
    /// Number of tasks that are emptying the queue.
    callers: usize,
}

/// One queue of requests per node.
pub struct Batcher<C: Call> {
    call: C,
    queues: Mutex<SmallMap<NodeId, Queue<C>>>,
}

impl<C: Call> Batcher<C> {
    pub fn new(call: C) -> Arc<Self> {
        Arc::new(Batcher { call, queues: Mutex::default() })
    }

    /// Queues requests, and returns a receiver for each response. It is closed if the call fails.
    pub fn submit(self: &Arc<Self>, node_id: NodeId, requests: Vec<C::Request>) -> Vec<oneshot::Receiver<C::Response>> {
        let (senders, receivers): (Vec<_>, Vec<_>) = requests.iter().map(|_| oneshot::channel()).unzip();
        let mut queues = self.queues.lock();
        let queue = queues.entry(node_id).or_insert_with(|| Queue { waiting: VecDeque::new(), callers: 0 });
        queue.waiting.extend(requests.into_iter().zip(senders));
        if queue.callers < CALLS_MAX {
            queue.callers += 1;
            tokio::spawn(Arc::clone(self).drain(node_id));
        }
        receivers
    }

    async fn drain(self: Arc<Self>, node_id: NodeId) {
        while let Some((requests, senders)) = self.take(node_id) {
            for (sender, response) in senders.into_iter().zip(self.call.call(node_id, requests).await) {
                // The receiver may have given up.
                let _ = sender.send(response);
            }
        }
    }

    /// Takes the next batch, skipping the requests whose receivers have given up. If there is none, decrements
    /// `callers`, and the calling task must exit.
    #[allow(clippy::type_complexity, reason = "it is the queue, unzipped")]
    fn take(&self, node_id: NodeId) -> Option<(Vec<C::Request>, Vec<oneshot::Sender<C::Response>>)> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(&node_id).expect("a queue is never removed");
        let wanted = std::iter::from_fn(|| queue.waiting.pop_front()).filter(|(_, sender)| !sender.is_closed());
        let (requests, senders): (Vec<_>, Vec<_>) = wanted.take(C::BATCH_MAX).unzip();
        if requests.is_empty() {
            queue.callers -= 1;
            return None;
        }
        Some((requests, senders))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Responds with each request and the size of its batch.
    struct Echo;

    impl Call for Echo {
        type Request = u32;
        type Response = (u32, usize);

        const BATCH_MAX: usize = 6;

        async fn call(&self, _: NodeId, requests: Vec<u32>) -> Vec<(u32, usize)> {
            tokio::task::yield_now().await;
            requests.iter().map(|request| (*request, requests.len())).collect()
        }
    }

    #[tokio::test]
    async fn concurrent_requests_share_calls() {
        let batcher = Batcher::new(Echo);
        // The later rounds need the callers of the earlier ones to have ended.
        for _ in 0..=CALLS_MAX {
            let receivers: Vec<_> = (0..10).flat_map(|request| batcher.submit(NodeId(1), vec![request])).collect();
            for (request, receiver) in (0..).zip(receivers) {
                assert_eq!(receiver.await, Ok((request, if request < 6 { 6 } else { 4 })));
            }
        }
    }
}
