//! Checks every host of a file, with nothing but its `sshd` and its shell. It copies and changes nothing.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::{Entry, Error, HostsFile, in_parallel, quote};

/// Time limit for a login and the survey, which starts a JVM.
const SURVEY_TIMEOUT: Duration = Duration::from_mins(1);
/// Time limit for a login and a connection from there.
const REACH_TIMEOUT: Duration = Duration::from_secs(20);
/// A port among those that brokers get. Nothing needs to listen on it: a refusal shows that packets pass both ways.
const PROBED_PORT: u16 = 19_092;
/// Space for the bundle and the smallest run. The harness checks what its plan needs.
const FREE_BYTES_MIN: u64 = 1_000_000_000;
/// Oldest Java that Kafka's broker runs on.
const JAVA_MAJOR_MIN: u32 = 17;
/// A check has a connection of its own, whatever the user's configuration shares, and needs to hear why it failed.
const OWN_CONNECTION: [&str; 4] = ["-S", "none", "-o", "LogLevel=INFO"];

/// What `survey.sh` has printed about a host.
#[derive(Debug, Clone)]
pub struct Facts(String);

impl Facts {
    fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let values = self.0.lines().filter_map(move |line| line.strip_prefix(name));
        values.filter(|rest| rest.starts_with([' ', '\t', ':'])).map(|rest| rest.trim_start_matches([' ', '\t', ':']))
    }

    /// Returns a value, such as `kernel`, `model name`, or the path of `java`.
    pub fn text<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).last()
    }

    /// Returns a value such as `cores` or `dirty_ratio`, or `MemTotal` in KiB. Returns 0 if it is unknown.
    pub fn number(&self, name: &str) -> u64 {
        self.text(name).and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(0)
    }

    /// Returns the free space of the entry's directory, or `None` if that cannot be written.
    pub fn free_bytes(&self) -> Option<u64> {
        Some(self.text("df")?.split_whitespace().nth(3)?.parse::<u64>().ok()? * 1024)
    }

    /// Returns a version such as `17.0.15`.
    pub fn java_version(&self) -> Option<&str> {
        self.text("java_version")?.split('"').nth(1)
    }

    fn has_recent_java(&self) -> bool {
        let major = self.java_version().and_then(|version| version.split(['.', '-', '+']).next()?.parse().ok());
        major >= Some(JAVA_MAJOR_MIN)
    }
}

/// The hosts of a file that has passed the check.
#[derive(Debug)]
pub struct Survey {
    /// Every host but this machine, brokers first.
    pub hosts: Vec<(Entry, Facts)>,
    /// What could not be checked.
    pub warnings: Vec<String>,
}

impl Survey {
    /// Checks all hosts, except for Java. The error has a line for each problem.
    pub fn of(file: &HostsFile) -> Result<Survey, Error> {
        let remote: Vec<&Entry> = file.entries().filter(|entry| entry.ssh().is_some()).collect();
        let mut hosts = Vec::new();
        let mut problems = Vec::new();
        for (entry, facts) in remote.iter().zip(in_parallel(&remote, |entry| survey(entry))) {
            let found = facts.as_ref().map_or_else(|problem| vec![problem.clone()], |facts| judge(entry, facts));
            problems.extend(found.iter().map(|problem| format!("{entry}: {problem}")));
            hosts.extend(facts.map(|facts| (Entry::clone(entry), facts)));
        }
        fail_on(&problems)?;

        let mut warnings = Vec::new();
        let all: Vec<&Entry> = file.entries().collect();
        for result in in_parallel(&all, |from| reach_brokers(from, file)) {
            match result {
                Ok(warning) => warnings.extend(warning),
                Err(problem) => problems.push(problem),
            }
        }
        fail_on(&problems).map(|()| Survey { hosts, warnings })
    }

    /// Returns the brokers' hosts.
    pub fn brokers(&self) -> impl Iterator<Item = &(Entry, Facts)> {
        self.hosts.iter().filter(|(entry, _)| entry.address().is_some())
    }

    /// Checks that every broker's host can run Kafka.
    pub fn check_java(&self) -> Result<(), Error> {
        let problem = |(entry, facts): &(Entry, Facts)| {
            let version = facts.java_version();
            (!facts.has_recent_java()).then(|| {
                format!(
                    "{entry}: Kafka needs Java {JAVA_MAJOR_MIN} or later, but a login finds {}; install it (`sudo \
                     apt-get install -y openjdk-25-jre-headless`), or leave Kafka out with SYSTEMS=walrus-kafka",
                    version.unwrap_or("none")
                )
            })
        };
        fail_on(&self.brokers().filter_map(problem).collect::<Vec<_>>())
    }

    /// Checks that the first `count` further clients can run Kafka's Java client, which is compiled when it starts.
    pub fn check_jdk(&self, count: usize) -> Result<(), Error> {
        let clients = self.hosts.iter().filter(|(entry, _)| entry.address().is_none()).take(count);
        let lacking = clients.filter(|(_, facts)| !facts.has_recent_java() || facts.text("java_compiler").is_none());
        let problem = |(entry, _): &(Entry, Facts)| {
            format!(
                "{entry}: Kafka's Java client needs a JDK {JAVA_MAJOR_MIN} or later; install it (`sudo apt-get install \
                 -y openjdk-25-jdk-headless`), or leave kafka-java out of SYSTEMS"
            )
        };
        fail_on(&lacking.map(problem).collect::<Vec<_>>())
    }
}

fn fail_on(problems: &[String]) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error(problems.join("\n"))) }
}

fn survey(entry: &Entry) -> Result<Facts, String> {
    let script = format!("dir={}\n{}", quote(entry.dir()), include_str!("survey.sh"));
    let why = match run(entry.shell(&OWN_CONNECTION, &script), SURVEY_TIMEOUT)? {
        Some(output) if output.status.success() => return Ok(Facts(String::from_utf8_lossy(&output.stdout).into())),
        Some(output) => String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default().trim().to_owned(),
        None => "no answer".to_owned(),
    };
    Err(format!("failed to log in ({why}); make `ssh {} true` work without a prompt", entry.ssh().unwrap_or_default()))
}

/// Returns the problems of a host, each with its remedy.
fn judge(entry: &Entry, facts: &Facts) -> Vec<String> {
    let mut problems: Vec<String> =
        facts.all("missing").map(|name| format!("`{name}` is missing; install it")).collect();

    let own_system = format!("Linux {}", std::env::consts::ARCH);
    let system = facts.text("system").unwrap_or_default();
    if system != own_system {
        problems.push(format!("it is {system}, but gets this machine's programs; choose a host with {own_system}"));
    }

    let dir = entry.dir();
    let is_in_memory = facts.text("df").is_some_and(|line| line.starts_with("tmpfs "));
    match facts.free_bytes() {
        None => problems.push(format!("{dir} is not a writable directory; create it, or choose another `dir`")),
        Some(_) if is_in_memory && entry.address().is_some() => {
            problems.push(format!("{dir} is in memory, so the results would be wrong; choose a `dir` on a disk"));
        }
        Some(free) if free < FREE_BYTES_MIN => {
            problems.push(format!("{dir} has only {} MB free; make room, or choose another `dir`", free / 1_000_000));
        }
        Some(_) => {}
    }

    let mut own: Vec<&str> = facts.all("address").filter(|address| !address.starts_with("127.")).collect();
    own.sort_unstable();
    own.dedup();
    if let Some(address) = entry.address().filter(|address| !own.contains(&address.to_string().as_str())) {
        problems.push(format!("it has no address {address}; set `address` to a private one of: {}", own.join(", ")));
    }
    problems
}

/// Connects from a host to every other broker. Returns a warning if its `sshd` does not allow that.
fn reach_brokers(from: &Entry, file: &HostsFile) -> Result<Option<String>, String> {
    for to in file.brokers().iter().filter(|to| to.name() != from.name()) {
        let target = SocketAddr::from((to.address().expect("a broker has an address"), PROBED_PORT));
        let failure = if from.ssh().is_some() {
            let ssh = from.login(&[&OWN_CONNECTION[..], &["-W", &target.to_string()]].concat());
            let output = run(ssh, REACH_TIMEOUT)?;
            let said = output.as_ref().map_or("timed out".into(), |output| String::from_utf8_lossy(&output.stderr));
            if said.contains("administratively prohibited") {
                return Ok(Some(format!(
                    "{from}: cannot tell whether it reaches the brokers, because its sshd forbids forwarding; set \
                     AllowTcpForwarding to have that checked"
                )));
            }
            let why = said.lines().find_map(|line| line.split_once("connect failed: ")).map_or(&*said, |(_, why)| why);
            let is_reached = why == "Connection refused" || output.as_ref().is_some_and(|it| it.status.success());
            (!is_reached).then(|| why.trim().to_owned())
        } else {
            let error = TcpStream::connect_timeout(&target, REACH_TIMEOUT).err();
            error.filter(|error| error.kind() != ErrorKind::ConnectionRefused).map(|error| error.to_string())
        };
        if let Some(why) = failure {
            return Err(format!(
                "{from}: cannot reach {to} at {target} ({why}); put all hosts into one private network, and allow TCP \
                 ports 10000 to 32767 between them"
            ));
        }
    }
    Ok(None)
}

/// Runs `ssh`. Returns `None` if it had to be killed.
fn run(mut ssh: Command, timeout: Duration) -> Result<Option<Output>, String> {
    let child = ssh.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.map_err(|error| format!("failed to run ssh ({error}); install OpenSSH's client"))?;
    let pid = child.id().cast_signed();
    let (sender, outputs) = mpsc::channel();
    std::thread::spawn(move || sender.send(child.wait_with_output()));

    let Ok(output) = outputs.recv_timeout(timeout) else {
        // SAFETY: passes no memory. The other thread is still waiting for this child.
        unsafe { libc::kill(pid, libc::SIGKILL) };
        return Ok(None);
    };
    output.map(Some).map_err(|error| format!("failed to wait for ssh: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_of_another_architecture_without_tar_or_space_has_three_problems() {
        let own = format!("system Linux {}\ndf /dev/vda 9 9 5000000 9% /", std::env::consts::ARCH);
        assert_eq!(judge(&Entry::default(), &Facts(format!("Welcome!\n{own}"))), [""; 0]);

        let facts = Facts("system Linux s390x\nmissing tar\ndf /dev/vda 9 9 5000 9% /".into());
        let problems = judge(&Entry::default(), &facts);
        let expected = ["`tar` is missing", "it is Linux s390x", "/var/tmp has only 5 MB free"];
        assert_eq!(problems.len(), expected.len());
        assert!(problems.iter().zip(expected).all(|(problem, start)| problem.starts_with(start)), "{problems:?}");
    }
}
