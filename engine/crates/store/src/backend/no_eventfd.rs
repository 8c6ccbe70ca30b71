//! Replaces the module `eventfd` on systems without io_uring, where no thread waits in the kernel.

#[derive(Debug)]
pub(crate) enum EventFd {}

impl EventFd {
    pub(crate) fn notify(&self) {
        match *self {}
    }
}
