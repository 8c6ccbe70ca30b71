//! A host that has the bundle, and the processes on it.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};

use crate::bundle::{Bundle, Layout};
use crate::channel::{ANSWER_TIMEOUT, Channel, Health};
use crate::check::Facts;
use crate::keeper::{DIR_PREFIX, Order, Program};
use crate::{Entry, Error, quote};

const OWN_DIR_SCRIPT: &str = include_str!("own_dir.sh");

/// A connection to a host, and the run's directory on it. Dropping it removes the directory.
pub struct SshHost {
    entry: Entry,
    facts: Facts,
    /// The run's directory.
    root: String,
    layout: Layout,
    /// The control socket of the connection.
    socket: String,
    health: Arc<Health>,
    /// `harness host` and its answers. Its `ssh` is the master of the connection, and its keeper owns the directory.
    owner: Mutex<(Channel, Receiver<String>)>,
}

impl SshHost {
    /// Logs in, creates the run's directory and unpacks the bundle there. The control socket goes into `local_dir`.
    pub fn connect(entry: &Entry, facts: &Facts, bundle: &Bundle, local_dir: &Path) -> Result<Arc<SshHost>, Error> {
        let random = RandomState::new().hash_one(entry.name());
        let root = format!("{}/{DIR_PREFIX}{random:016x}", entry.dir().trim_end_matches('/'));
        let socket = local_dir.join(entry.name().replace(' ', "")).display().to_string();
        let layout = bundle.layout.clone();

        let script = format!(
            "dir={}; bytes={}; set -- {}\n{}",
            quote(&root),
            bundle.archive.len(),
            keeper_command(&layout, &root),
            OWN_DIR_SCRIPT
        );
        let ssh = entry.shell(&["-o", "ControlMaster=yes", "-S", &socket], &script);
        let program = Program::new(layout.translate(&[layout.harness.clone(), "host".into()], &root));
        let start = Order::Start { program, dir: root.clone().into(), is_owner: true };

        let health = Arc::new(Health::new(entry.to_string()));
        let (sender, answers) = mpsc::channel();
        let owner =
            Channel::open(ssh, Arc::clone(&bundle.archive), start, &health, move |line| drop(sender.send(line)));
        let owner = owner.map_err(|_| {
            Error(format!(
                "{entry}: failed to copy and start the harness; see the messages above, and choose a `dir` whose file \
                 system may hold programs"
            ))
        })?;
        let owner = Mutex::new((owner, answers));
        Ok(Arc::new(SshHost { entry: entry.clone(), facts: facts.clone(), root, layout, socket, health, owner }))
    }

    /// Returns the host's entry in the file.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Returns what the check has found.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Returns the run's directory on the host.
    pub fn root(&self) -> &Path {
        Path::new(&self.root)
    }

    /// Returns the path of the host's copy of a program or directory, if the bundle has it.
    pub fn copy_of(&self, local: &Path) -> Option<String> {
        self.layout.path(local, &self.root)
    }

    /// Returns the directory on the host that stands for a local data directory.
    pub fn data_dir(&self, local: &Path) -> PathBuf {
        self.root().join("data").join(local.file_name().expect("a data directory has a name"))
    }

    /// Removes [`SshHost::data_dir`], if it exists.
    pub fn remove_data_dir(self: &Arc<Self>, local: &Path) -> Result<(), Error> {
        self.output(&Program::new(["rm", "-rf", &self.data_dir(local).to_string_lossy()])).map(drop)
    }

    /// Sends a line to `harness host`, and returns its answer.
    pub fn ask(&self, query: String) -> Result<String, Error> {
        let (channel, answers) = &*self.owner.lock().expect("no query panics");
        self.health.check()?;
        channel.send(Order::Input(query));
        answers.recv_timeout(ANSWER_TIMEOUT).map_err(|_| self.health.lose("it does not answer"))
    }

    /// Starts a program under a keeper. Another thread calls `on_line` with each line of its stdout, and drops it after
    /// the last. Its stderr goes to `stderr`.
    pub fn spawn(
        self: &Arc<Self>,
        program: &Program,
        stderr: Stdio,
        on_line: impl FnMut(String) + Send + 'static,
    ) -> Result<Kept, Error> {
        let script = format!("exec {}", keeper_command(&self.layout, &self.root));
        let mut ssh = self.entry.shell(&["-o", "ControlMaster=no", "-S", &self.socket], &script);
        ssh.stderr(stderr);

        let program = Program { words: self.layout.translate(&program.words, &self.root), envs: program.envs.clone() };
        let start = Order::Start { program, dir: self.root.clone().into(), is_owner: false };
        let channel = Channel::open(ssh, Arc::default(), start, &self.health, on_line)?;
        Ok(Kept { channel, host: Arc::clone(self) })
    }

    /// Runs a short program, and returns the lines of its stdout. Fails unless it succeeds.
    pub fn output(self: &Arc<Self>, program: &Program) -> Result<Vec<String>, Error> {
        let (sender, lines) = mpsc::channel();
        let status = self.spawn(program, Stdio::inherit(), move |line| drop(sender.send(line)))?.wait()?;
        if !status.success() {
            return Err(Error(format!(
                "{}: {} failed ({status}); see its messages above",
                self.entry, program.words[0]
            )));
        }
        Ok(lines.try_iter().collect())
    }
}

fn keeper_command(layout: &Layout, root: &str) -> String {
    let words = layout.translate(&[layout.harness.clone(), "keep".into()], root);
    words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

impl fmt::Debug for SshHost {
    /// Writes only what never changes, because the text is part of the key of a warm server.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.entry)
    }
}

/// A process on a host. It is killed on drop, when the harness exits, and when the host no longer hears from it.
#[derive(Debug)]
pub struct Kept {
    channel: Channel,
    /// Dropped after the channel, because the directory's owner waits for all other keepers.
    host: Arc<SshHost>,
}

impl Kept {
    /// Returns the process id, which means something only on [`Kept::host`].
    pub fn pid(&self) -> u32 {
        self.channel.pid()
    }

    /// Returns the host that the process runs on.
    pub fn host(&self) -> &Arc<SshHost> {
        &self.host
    }

    /// Sends a line to the process's stdin. Never blocks.
    pub fn send_line(&self, line: &str) {
        self.channel.send(Order::Input(line.to_owned()));
    }

    /// Closes the process's stdin after the lines that were sent.
    pub fn close_input(&self) {
        self.channel.send(Order::CloseInput);
    }

    /// Sends a signal, without waiting for its delivery.
    pub fn signal(&self, signal: libc::c_int) {
        self.channel.send(Order::Signal(signal));
    }

    /// Returns the exit status if the process has exited. Fails if the host is lost.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>, Error> {
        self.channel.exited()
    }

    /// Waits for a process that is about to exit. Fails if the host is lost.
    pub fn wait(&mut self) -> Result<ExitStatus, Error> {
        self.channel.wait()
    }

    /// Sends SIGKILL and waits for the process to exit. Fails if the host is lost.
    pub fn kill(&mut self) -> Result<(), Error> {
        self.signal(libc::SIGKILL);
        self.wait().map(drop)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_stalled_copy_removes_its_directory_but_never_one_that_existed() {
        let parent = tempfile::tempdir().unwrap();
        let run = |dir: &Path| {
            let mut shell = Command::new("sh");
            shell.args(["-c", OWN_DIR_SCRIPT]).env("dir", dir).env("bytes", "100");
            let mut shell = shell.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
            // The input stays open, as behind a cut link.
            let mut input = shell.stdin.take().unwrap();
            _ = input.write_all(&[0; 10]);
            assert!(!shell.wait().unwrap().success());
            assert!(input.write_all(&[0]).is_err(), "a process still reads the input");
            dir.exists()
        };
        assert!(!run(&parent.path().join("new")));
        assert!(run(parent.path()));
    }
}
