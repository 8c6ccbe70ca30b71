//! Sends signals to child processes.

use std::process::Child;

/// Sends `signal`. For SIGSTOP, waits until all threads have stopped, because until then one could still respond.
pub fn send(child: &Child, signal: i32) {
    let pid = child.id();
    // SAFETY: the child has not been reaped, so its process id has not been reused.
    assert_eq!(unsafe { libc::kill(pid.cast_signed(), signal) }, 0, "failed to signal process {pid}");
    if signal == libc::SIGSTOP {
        // SAFETY: all zeros are a value of this plain C structure.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        // SAFETY: `info` is valid for writes. `WSTOPPED` only reports a stop and does not reap the child.
        assert_eq!(
            unsafe { libc::waitid(libc::P_PID, pid, &raw mut info, libc::WSTOPPED) },
            0,
            "failed to wait for {pid} to stop"
        );
    }
}
