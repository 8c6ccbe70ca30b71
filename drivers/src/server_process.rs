//! A server as a child process.

use std::time::Duration;

use crate::ports::free_port;
use crate::process::{ChildProcess, Launch};
use crate::{DriverError, Process, Server};

/// Generous, because a start includes crash recovery.
const READY_TIMEOUT: Duration = Duration::from_mins(2);
/// Generous, because some servers write out all their data on shutdown.
const STOP_GRACE: Duration = Duration::from_mins(1);

/// The running child and what is needed to start it again.
pub(crate) struct ServerProcess {
    launch: Launch,
    child: ChildProcess,
    endpoint: String,
    is_responding: Box<dyn Fn(&str) -> bool + Send>,
}

impl ServerProcess {
    /// Starts the command that `launch` builds for a free port, and waits until the server responds.
    pub(crate) fn start(
        launch: impl FnOnce(u16) -> Result<Launch, DriverError>,
        is_responding: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<ServerProcess, DriverError> {
        let port = free_port()?;
        let launch = launch(port)?;
        let endpoint = format!("127.0.0.1:{port}");
        let child = spawn(&launch, &endpoint, &is_responding)?;
        Ok(ServerProcess { launch, child, endpoint, is_responding: Box::new(is_responding) })
    }
}

/// Starts a process and waits until it answers at `endpoint`.
pub(crate) fn spawn(
    launch: &Launch,
    endpoint: &str,
    is_responding: impl Fn(&str) -> bool,
) -> Result<ChildProcess, DriverError> {
    let mut child = launch.spawn()?;
    child.wait_ready(READY_TIMEOUT, || is_responding(endpoint))?;
    Ok(child)
}

impl Server for ServerProcess {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }

    fn processes(&self) -> Vec<Process> {
        vec![self.child.process()]
    }

    fn signal(&mut self, signal: libc::c_int) -> Result<(), DriverError> {
        self.child.signal(signal)
    }

    fn kill(&mut self) -> Result<(), DriverError> {
        self.child.kill()
    }

    fn restart(&mut self) -> Result<(), DriverError> {
        self.child = spawn(&self.launch, &self.endpoint, &self.is_responding)?;
        Ok(())
    }

    fn stop(&mut self) -> Result<(), DriverError> {
        self.child.stop(STOP_GRACE)
    }
}
