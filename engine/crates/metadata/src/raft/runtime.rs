//! tokio as openraft sees it, with more patience for replies and after pauses.
//!
//! openraft gives up on a reply after one heartbeat's interval, asks again, and has no setting for that. Where
//! *every* reply takes longer (two busy cores, a distant node), nothing is ever replicated, although each request
//! arrives and is answered.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};

/// Shortest time that another node has to answer. A connection that is lost ends the wait at once, so this is for
/// nodes that are there and slow. A vote is flushed before it is given, and a disk may take most of a second for that
/// before it counts as one that hangs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// A tick that comes so late tells of a pause of this process ...
const PAUSED: Duration = Duration::from_millis(150);
/// ... and waits so long. What the leader said meanwhile is heard first: it must not be taken for silent.
const HEAR_FIRST: Duration = Duration::from_millis(50);

type Tokio = TokioRuntime;

/// tokio, but no [`AsyncRuntime::timeout`] is shorter than [`REPLY_TIMEOUT`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PatientRuntime;

impl AsyncRuntime for PatientRuntime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = TokioInstant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <Tokio as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <Tokio as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <Tokio as AsyncRuntime>::OneshotReceiver<T>;

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout(duration.max(REPLY_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        Tokio::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(Tokio::sleep(duration))
    }

    /// Only openraft's tick sleeps so, by which followers stand for election.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Box::pin(async move {
            Tokio::sleep_until(deadline).await;
            if deadline.elapsed() > PAUSED {
                Tokio::sleep(HEAR_FIRST).await;
            }
        })
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        Tokio::oneshot()
    }
}
