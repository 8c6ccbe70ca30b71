//! Measures a secured Kafka and a secured Walrus through `--bootstrap`, with a `client.properties` for each login.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use walrus_drivers::kafka::default_libs_dir;
use walrus_drivers::ports::free_ports;
use walrus_drivers::process::{ChildProcess, Launch};

/// Passwords start with this. Only files hold them, so that a command line with one must be the harness's fault.
const PASSWORD: &str = "pw-4c1e9a";
const JAVA: &str = "java -Xmx512m -XX:TieredStopAtLevel=1 -Dorg.slf4j.simpleLogger.defaultLogLevel=warn";
/// The first case has a row of each client, and the second only the light one. The third needs its check of the codec.
const WORKLOAD: &str = "rate_per_s = 200\nround_s = 0.5\n[[case]]\ngroups = 1\n\
                        [[case]]\nkind = 'ack'\nrows = ['kafka/light-tuned']\n[[case]]\ncodec = 'lz4'";

/// A directory with certificates, properties and results.
struct Bench(TempDir);

impl Bench {
    /// Returns `None`, and says so, if librdkafka was compiled without TLS.
    fn new() -> Option<Bench> {
        if option_env!("LIBRDKAFKA_LIB_DIR").is_none() && !cfg!(feature = "tls") {
            skip("secured clusters need the prebuilt librdkafka, or TLS=1");
            return None;
        }
        let bench = Bench(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        bench.write("mine.toml", WORKLOAD);
        Some(bench)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Runs a script, which is passed on stdin because it may hold a password.
    fn shell(&self, script: &str) {
        self.write("script", script);
        let script = fs::File::open(self.path("script")).unwrap();
        let output = Command::new("sh").arg("-e").stdin(script).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Starts a broker, and waits until the harness can log in with `bootstrap`.
    fn start(&self, command: &str, bootstrap: &str) -> ChildProcess {
        let script = format!("cd '{}' && exec {command}", self.0.path().display());
        let mut broker = Launch::new("sh", self.path("broker.log")).arg("-c").arg(script).spawn().unwrap();
        broker.wait_ready(Duration::from_mins(3), || self.harness(bootstrap, "--dry-run").0 == 0).unwrap();
        broker
    }

    /// Returns the harness's exit code and output. Fails if that, a result or a command line of the run has a secret.
    fn harness(&self, bootstrap: &str, more: &str) -> (i32, String) {
        let log = fs::File::create(self.path("harness.log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.args("run --profile smoke --workload mine.toml --out out --verbose --bootstrap".split(' '));
        command.arg(bootstrap).args(more.split_whitespace()).current_dir(&self.0);
        let mut child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();

        let mut seen = String::new();
        let status = loop {
            if let Some(status) = child.try_wait().unwrap() {
                break status;
            }
            seen += &command_lines(self.0.path());
            std::thread::sleep(Duration::from_millis(100));
        };
        let output = fs::read_to_string(self.path("harness.log")).unwrap();
        seen += &(output.clone() + &names_and_contents(&self.path("out")));

        let key = fs::read_to_string(self.path("client.key")).unwrap();
        for secret in [PASSWORD, key.lines().nth(2).unwrap()] {
            assert_eq!(seen.lines().find(|line| line.contains(secret)), None);
        }
        (status.code().unwrap(), output)
    }

    /// Runs the workload, and checks that each of the `clusters` has verified rows of librdkafka and no others.
    fn verifies(&self, clusters: &[String]) {
        let (code, output) = self.harness(&clusters.join(" "), "");
        assert!(code == 0 && !output.contains("by hand"), "{output}");
        assert!(
            output.contains("replaces the light client") && output.contains("checks the stored `codec`"),
            "{output}"
        );

        let rows = csv::Reader::from_path(self.path("out/summary.csv")).unwrap().into_deserialize();
        let rows: Vec<HashMap<String, String>> = rows.map(Result::unwrap).collect();
        assert!(rows.iter().all(|row| row["verified"] == "true" && row["client"] == "librdkafka"), "{rows:?}");
        assert_eq!(rows.len(), 2 * clusters.len(), "{rows:?}");
    }

    /// Checks that a run with these properties ends before any load, with an error that contains `text`.
    fn refuses(&self, address: &str, properties: &str, text: &str) {
        self.write("wrong", properties);
        let (code, output) = self.harness(&format!("{address}@wrong"), "");
        assert!(code == 2 && output.contains(text) && !self.path("out").exists(), "{output}");
    }
}

/// Writes past the test runner's capture.
fn skip(reason: &str) {
    std::io::stderr().write_all(format!("SKIPPED: {reason}\n").as_bytes()).unwrap();
}

/// Returns the arguments and the environment of the processes that run in `dir`.
fn command_lines(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap();
    let processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let ours = processes.filter(|process| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == dir));
    let files = ours.flat_map(|process| [process.join("cmdline"), process.join("environ")]);
    files.map(|file| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned() + "\n").collect()
}

fn names_and_contents(path: &Path) -> String {
    let contents = match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| names_and_contents(&entry.unwrap().path())).collect(),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned(),
    };
    format!("{}\n{contents}\n", path.display())
}

/// Returns properties with librdkafka's names.
fn login(mechanism: &str, user: &str) -> String {
    format!(
        "security.protocol=SASL_SSL\nssl.ca.location=ca.pem\nsasl.mechanism={mechanism}\nsasl.username={user}\n\
         sasl.password={PASSWORD}\n"
    )
}

/// Checks the mistakes that both brokers must reject. The user `guest` has no rights.
fn refuses_mistakes(bench: &Bench, address: &str) {
    let good = login("SCRAM-SHA-256", "bench");
    bench.refuses(address, &login("SCRAM-SHA-256", "guest"), "may not create topics");
    bench.refuses(address, &good.replace(PASSWORD, &format!("{PASSWORD}-wrong")), "SASL authentication error");
    bench.refuses(address, &good.replace("ca.pem", "client.pem"), "certificate verify failed");
    // This address reaches the same broker, but its certificate does not have it.
    bench.refuses(&address.replace("127.0.0.1", "0.0.0.0"), &good, "certificate verify failed");
    bench.refuses(address, &good.replace("ca.pem", "missing.pem"), "ssl.ca.location");
    bench.refuses(address, &good.replace("SASL_SSL", "SASL_PLAINTEXT"), "refuses the client");
    bench.refuses(address, "", "add @client.properties");
    bench.refuses(address, &format!("{good}{PASSWORD}"), "line 6");
}

#[test]
fn a_secured_kafka_is_measured_with_every_kind_of_login() {
    let Some(bench) = Bench::new() else { return };
    let ports = free_ports(5).unwrap();
    let [sasl_ssl, ssl, sasl, internal, controller] = [0, 1, 2, 3, 4].map(|at| format!("127.0.0.1:{}", ports[at]));
    let module = "org.apache.kafka.common.security";
    let scram = format!("{module}.scram.ScramLoginModule required");
    bench.write(
        "server.properties",
        &format!(
            "process.roles=broker,controller\nnode.id=1\nlog.dirs=data\ncontroller.quorum.voters=1@{controller}
             listeners=SASL_SSL://{sasl_ssl},SSL://{ssl},SASL_PLAINTEXT://{sasl},PLAINTEXT://{internal},C://{controller}
             listener.security.protocol.map=SASL_SSL:SASL_SSL,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,\
             PLAINTEXT:PLAINTEXT,C:PLAINTEXT\ncontroller.listener.names=C
             offsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\ngroup.initial.rebalance.delay.ms=0
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
             super.users=User:ANONYMOUS;User:bench;User:CN=client
             ssl.keystore.type=PEM\nssl.keystore.location=broker.both\nssl.truststore.type=PEM
             ssl.truststore.location=ca.pem\nlistener.name.ssl.ssl.client.auth=required
             listener.name.sasl_ssl.sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512
             listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config={scram};
             listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={scram};
             listener.name.sasl_plaintext.sasl.enabled.mechanisms=PLAIN
             listener.name.sasl_plaintext.plain.sasl.jaas.config={module}.plain.PlainLoginModule required \
             user_bench=\"{PASSWORD}\";"
        ),
    );
    let java = format!("{JAVA} -cp '{}/*'", default_libs_dir().display());
    bench.shell(&format!(
        "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
         $new -subj /CN=ca -keyout ca.key -out ca.pem
         for name in broker client; do
             $new -subj /CN=$name -keyout $name.key -out $name.pem -CA ca.pem -CAkey ca.key \
                 -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false
             cat $name.key $name.pem > $name.both
         done
         {java} kafka.tools.StorageTool format -t MkU3OEVBNTcwNTJENDM2Qk -c server.properties \
             --add-scram 'SCRAM-SHA-256=[name=bench,password={PASSWORD}]' \
             --add-scram 'SCRAM-SHA-512=[name=bench,password={PASSWORD}]' \
             --add-scram 'SCRAM-SHA-256=[name=guest,password={PASSWORD}]'"
    ));

    let trust = "ssl.truststore.type=PEM\nssl.truststore.location=ca.pem";
    let jaas = format!("sasl.jaas.config={scram} username=\"bench\" password=\"{PASSWORD}\";");
    let java_login = format!("security.protocol=SASL_SSL\n{trust}\nsasl.mechanism=SCRAM-SHA-512\n{jaas}");
    bench.write("scram", &format!("bootstrap.servers={sasl_ssl}\n{java_login}\nacks=1"));
    bench.write("plain", &login("PLAIN", "bench").replace("SASL_SSL", "SASL_PLAINTEXT"));
    let anonymous = format!("security.protocol=SSL\n{trust}");
    bench.write("cert", &format!("{anonymous}\nssl.keystore.type=PEM\nssl.keystore.location=client.both"));
    let _broker = bench.start(&format!("{java} kafka.Kafka server.properties"), "@scram");

    assert!(bench.harness("@scram", "--dry-run").1.contains("no effect: acks"));
    refuses_mistakes(&bench, &sasl_ssl);
    bench.refuses(&ssl, &anonymous, "refuses the client");
    bench.verifies(&["@scram".into(), format!("plain={sasl}@plain"), format!("cert={ssl}@cert")]);
}

#[test]
fn a_secured_walrus_is_measured_by_users_with_rights_only_on_the_prefix() {
    // The broker beside the harness is built without security.
    let Ok(binaries) = std::env::var("BINARIES") else {
        return skip("a secured Walrus needs BINARIES=DIR, with the binaries of `make build`");
    };
    let Some(bench) = Bench::new() else { return };
    let binaries = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(binaries);
    let cli = format!("'{}'", binaries.join("walrus-cli").display());
    let ports = free_ports(3).unwrap();
    let [sasl_ssl, ssl] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    bench.write("password", PASSWORD);
    bench.shell(&format!(
        "{cli} cert ca; {cli} cert node one --host 127.0.0.1; {cli} cert client client
         cp walrus-certs/ca.pem walrus-certs/clients/client.* ."
    ));

    let password = fs::read_to_string(bench.path("walrus-certs/admin.password")).unwrap();
    bench.write("admin", &login("PLAIN", "admin").replace(PASSWORD, password.trim()));
    let command = format!(
        "'{}' --security-dir walrus-certs/nodes/one --data-dir data --node-id 1 --raft-port {} \
         --listener default={sasl_ssl} --listener mutual={ssl},auth=cert --client-ca ca.pem",
        binaries.join("walrus").display(),
        ports[2]
    );
    let _broker = bench.start(&command, &format!("{sasl_ssl}@admin"));
    let admin =
        format!("{cli} --addr {sasl_ssl} --tls-ca ca.pem --user admin --password-file walrus-certs/admin.password");
    bench.shell(&format!(
        "chmod 600 password
         for user in bench guest; do {admin} user create $user --new-password-file password; done
         for user in bench CN=client; do
             {admin} acl add --user $user --operation All --prefix --topic walrus- --group walrus-
         done"
    ));

    refuses_mistakes(&bench, &sasl_ssl);
    bench.write("scram", &login("SCRAM-SHA-256", "bench"));
    bench.write("plain", &login("PLAIN", "bench"));
    let key_pair = "ssl.certificate.location=client.pem\nssl.key.location=client.key";
    bench.write("cert", &format!("security.protocol=SSL\nssl.ca.location=ca.pem\n{key_pair}"));
    bench.verifies(&[format!("{sasl_ssl}@scram"), format!("{sasl_ssl}@plain"), format!("{ssl}@cert")]);
}
