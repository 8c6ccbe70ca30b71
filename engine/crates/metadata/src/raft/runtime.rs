//! A Tokio runtime adapter for openraft that tolerates slow replies and process pauses.
//!
//! openraft abandons a request after one heartbeat interval and retries, and this is not configurable. If *every* reply
//! takes longer, as on busy cores or with a distant node, replication never progresses although each request succeeds.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};

/// A tick that is this late indicates that the process was paused.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(150);
/// Puts openraft's timeouts out of the way of those that [`super::network`] applies.
const BACKSTOP: Duration = Duration::from_mins(1);
/// Delay of a tick after a pause. Pending heartbeats are processed first, so that a healthy leader is not presumed
/// dead.
const DELAY_AFTER_PAUSE: Duration = Duration::from_millis(50);

type Tokio = TokioRuntime;

/// Tokio, except that no [`AsyncRuntime::timeout`] is shorter than [`BACKSTOP`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TolerantRuntime;

impl AsyncRuntime for TolerantRuntime {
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
        Tokio::timeout(duration.max(BACKSTOP), future)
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

    /// Sleeps longer after a process pause. openraft calls this only for the tick that drives election timeouts.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Box::pin(async move {
            Tokio::sleep_until(deadline).await;
            if deadline.elapsed() > PAUSE_THRESHOLD {
                Tokio::sleep(DELAY_AFTER_PAUSE).await;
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
