//! Runs the S3 server of `SeaweedFS`. The tests inspect and damage its objects through its file API, which needs no
//! signatures.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpSocket;
use walrus_testkit::process::Process;
use walrus_testkit::{WAIT_TIMEOUT, eventually, skipped};

/// The bucket that the tests use. Keys are relative to it.
pub const BUCKET: &str = "walrus";
const CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "test-key"), ("AWS_SECRET_ACCESS_KEY", "test-secret")];
const SERVICES: [&str; 4] = ["master", "volume", "filer", "s3"];

/// A running server. Dropping it kills the process and deletes its data.
pub struct Seaweed {
    process: Process,
    host: String,
    /// The HTTP port and the gRPC port of each of [`SERVICES`].
    ports: [(u16, u16); 4],
    dir: TempDir,
}

impl Seaweed {
    /// Starts a server without a bucket on the private address `host`. Returns `None` if it is not installed.
    pub fn start(host: &str) -> Option<Self> {
        let Some(program) = program() else {
            skipped("SeaweedFS is not installed; run scripts/install-seaweedfs.sh");
            return None;
        };
        // Version 4.18 names its sockets in /tmp after its ports alone. If a server on another address had one of them,
        // this one would create its volumes there, and lose its writes. So take ports that are free on all addresses.
        let sockets = [(); 8].map(|()| TcpSocket::new_v4().expect("a socket"));
        sockets.iter().for_each(|socket| socket.bind((Ipv4Addr::UNSPECIFIED, 0).into()).expect("a port is free"));
        let port = |index: usize| sockets[index].local_addr().expect("is bound").port();
        let ports = std::array::from_fn(|index| (port(2 * index), port(2 * index + 1)));
        drop(sockets);
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(program);
        command.args(["server", "-s3", "-dir=.", &format!("-ip={host}"), "-s3.port.iceberg=0"]);
        command.args(["-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=100"]);
        for (service, (http, grpc)) in SERVICES.into_iter().zip(ports) {
            command.args([format!("-{service}.port={http}"), format!("-{service}.port.grpc={grpc}")]);
        }
        let log = File::create(dir.path().join("log")).expect("a log file");
        let process = Process::spawn(command.current_dir(dir.path()).envs(CREDENTIALS).stderr(log));
        let mut server = Seaweed { process, host: host.to_owned(), ports, dir };
        eventually("the S3 server listens", || {
            assert_eq!(server.process.try_wait(), None, "the S3 server has exited");
            TcpStream::connect((host, ports[3].0)).is_ok()
        });
        Some(server)
    }

    /// Returns the variables with which Walrus uses this server.
    pub fn variables(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}:{}", self.host, self.ports[3].0);
        let all = [("AWS_ENDPOINT", endpoint.as_str()), ("AWS_ALLOW_HTTP", "true")].into_iter().chain(CREDENTIALS);
        all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns once the bucket accepts data. The first write can take 15 s, which the nodes would report as an outage.
    pub fn create_bucket(&self) {
        assert_eq!(self.request("POST", "", &[]).0, 201);
        eventually("the bucket returns a write", || {
            self.request("PUT", "first", b"write").0 == 201 && self.get("first").is_some()
        });
        assert_eq!(self.request("DELETE", "first", &[]).0, 204);
    }

    pub fn has_bucket(&self) -> bool {
        self.request("GET", "", &[]).0 != 404
    }

    /// Sends SIGSTOP. The kernel still accepts connections.
    pub fn pause(&self) {
        self.process.signal(libc::SIGSTOP);
    }

    pub fn resume(&self) {
        self.process.signal(libc::SIGCONT);
    }

    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let (status, body) = self.request("GET", key, &[]);
        (status == 200).then_some(body)
    }

    pub fn put(&self, key: &str, bytes: &[u8]) {
        assert_eq!(self.request("PUT", key, bytes).0, 201, "{key}");
    }

    /// Deletes an object, and returns what it held.
    pub fn delete(&self, key: &str) -> Vec<u8> {
        let intact = self.get(key).expect("the object exists");
        assert_eq!(self.request("DELETE", key, &[]).0, 204, "{key}");
        intact
    }

    /// Changes one bit of an object, and returns what it held.
    pub fn corrupt(&self, key: &str, position: u64) -> Vec<u8> {
        let intact = self.get(key).expect("the object exists");
        let mut changed = intact.clone();
        changed[position as usize] ^= 1;
        self.put(key, &changed);
        intact
    }

    /// Returns the keys of all objects below `folder`, in ascending order.
    pub fn keys(&self, folder: &str) -> Vec<String> {
        /// The bit of a directory in Go's file modes.
        const DIRECTORY: u64 = 1 << 31;
        let (_, body) = self.request("GET", &format!("{folder}/?limit=100000"), &[]);
        let listing: Value = serde_json::from_slice(&body).unwrap_or_default();
        let mut keys = Vec::new();
        for entry in listing["Entries"].as_array().into_iter().flatten() {
            let key = &entry["FullPath"].as_str().expect("a path")[format!("/buckets/{BUCKET}/").len()..];
            if entry["Mode"].as_u64().expect("a mode") & DIRECTORY == 0 {
                keys.push(key.to_owned());
            } else {
                keys.extend(self.keys(key));
            }
        }
        keys.sort();
        keys
    }

    /// Returns the parts of the multipart uploads that have not ended.
    pub fn parts(&self) -> Vec<String> {
        self.keys(".uploads")
    }

    /// Returns the status and the body of the response. With HTTP/1.0, the body is never chunked.
    fn request(&self, method: &str, key: &str, body: &[u8]) -> (u16, Vec<u8>) {
        let exchange = || -> io::Result<(u16, Vec<u8>)> {
            let mut stream = TcpStream::connect((self.host.as_str(), self.ports[2].0))?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            let headers = format!("Accept: application/json\r\nContent-Length: {}", body.len());
            let head = format!("{method} /buckets/{BUCKET}/{key} HTTP/1.0\r\n{headers}\r\n\r\n");
            stream.write_all(&[head.as_bytes(), body].concat())?;
            let mut response = BufReader::new(stream);
            let lines = response.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
            let lines = lines.collect::<io::Result<Vec<_>>>()?;
            let status = lines[0].split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status code");
            // After a listing, the server leaves the connection open for ten seconds, and a long one has no length.
            let mut body = Vec::new();
            if let Some(length) = lines.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()) {
                response.take(length).read_to_end(&mut body)?;
            } else if status == 200 {
                let listing = serde_json::Deserializer::from_reader(response).into_iter::<Value>().next();
                body = listing.expect("there is a body")?.to_string().into_bytes();
            }
            Ok((status, body))
        };
        exchange().expect("the server responds")
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- the S3 server:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
        for (service, (http, grpc)) in SERVICES.into_iter().zip(self.ports) {
            for name in [format!("{service}-{http}"), format!("{service}-grpc-{grpc}")] {
                // Not every service has both sockets.
                let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{name}.sock"));
            }
        }
    }
}

/// Returns the program that `scripts/install-seaweedfs.sh` installs, or else the one on the search path.
fn program() -> Option<PathBuf> {
    let installed = std::env::home_dir().map(|home| home.join(".cache/walrus/seaweedfs/bin"));
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let directories = installed.into_iter().chain(std::env::split_paths(&search_path));
    directories.map(|directory| directory.join("weed")).find(|program| program.is_file())
}
