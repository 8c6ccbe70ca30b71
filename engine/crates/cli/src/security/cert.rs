//! `walrus-cli cert`, which works on local files only. The doc comments on the clap types are the `--help` text.
//!
//! ```text
//! DIR/ca.pem, ca.key, admin.password
//! DIR/nodes/NAME/                      a node's --security-dir
//! DIR/clients/NAME.pem, NAME.key
//! ```

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use clap::{Subcommand, value_parser};
use serde_json::json;
use walrus_security::Password;
use walrus_security::generate::{Authority, valid_for};
use walrus_security::tls::{ADMIN_PASSWORD_FILE, CA_FILE, KeyPairPaths, NODE_CERTIFICATE_FILE};

use super::usage;
use crate::failure::Failure;
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a cluster's certificate authority and the password of admin
    Ca {
        #[command(flatten)]
        files: Files,
        /// Days for which the CA is valid
        #[arg(long, default_value_t = 3650, value_parser = value_parser!(u16).range(1..))]
        days: u16,
    },
    /// Create or renew the security directory of a node
    Node {
        /// DNS name or IP address under which clients reach the node; may be repeated
        #[arg(long, required = true, value_delimiter = ',')]
        host: Vec<String>,
        #[command(flatten)]
        request: Request,
    },
    /// Create or renew a client certificate, whose principal is User:CN=NAME
    Client(Request),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Files {
    /// Directory of the CA and of everything that it issues
    #[arg(long, default_value = "walrus-certs")]
    dir: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Request {
    /// Name of the certificate and of its files
    #[arg(value_parser = file_name)]
    name: String,
    #[command(flatten)]
    files: Files,
    /// Days for which the certificate is valid
    #[arg(long, default_value_t = 730, value_parser = value_parser!(u16).range(1..))]
    days: u16,
    /// Replace the existing certificate and key
    #[arg(long)]
    renew: bool,
}

fn file_name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-@".contains(letter));
    if is_valid { Ok(text.into()) } else { Err("expected a letter or digit, followed by any of A-Z a-z 0-9 . _ - @") }
}

impl CertCommand {
    pub(crate) fn run(&self, output: &Output) -> Result<(), Failure> {
        match self {
            CertCommand::Ca { files, days } => files.create_authority(*days, output),
            CertCommand::Node { host, request } => request.issue_node(host, output),
            CertCommand::Client(request) => request.issue_client(output),
        }
    }
}

impl Files {
    fn authority(&self) -> KeyPairPaths {
        KeyPairPaths { certificate: self.dir.join(CA_FILE), key: self.dir.join("ca.key") }
    }

    fn create_authority(&self, days: u16, output: &Output) -> Result<(), Failure> {
        let paths = self.authority();
        let password = self.dir.join(ADMIN_PASSWORD_FILE);
        if let Some(found) = [&paths.key, &paths.certificate, &password].into_iter().find(|path| exists(path)) {
            return Err(Failure::Refused(format!(
                "{} already exists, and a CA is never replaced; use it with `cert node`, or choose another --dir",
                found.display()
            )));
        }

        let authority = Authority::new(valid_for(days))?;
        let admin = Password::random()?;
        create_private_dir(&self.dir)?;
        // Only one of two simultaneous commands can create this file, so the other one leaves the CA alone.
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&password);
        let written = created
            .and_then(|mut file| file.write_all(&[admin.expose(), b"\n"].concat()).and_then(|()| file.sync_all()));
        written.map_err(|error| file_error(&password, error))?;
        authority.own().write(&paths)?;

        let dir = self.dir.display();
        let key = paths.key.display();
        let message = format!(
            "created a CA and the password of admin in {dir}\n\
             {key} gives full control of the cluster. Keep it safe, and do not copy it to the nodes.\n\
             Next, create a security directory for each node:\n  \
             walrus-cli cert node node1 --host node1.example.com --host 10.0.0.1 --dir {dir}"
        );
        let fields = json!({ "ca": shown(&paths.certificate), "admin_password_file": shown(&password) });
        Ok(output.done(fields, &message)?)
    }
}

impl Request {
    /// Loads the CA, after checking that `--renew` is given exactly if `certificate` exists.
    fn prepare(&self, certificate: &Path) -> Result<Authority, Failure> {
        let paths = self.files.authority();
        let certificate_name = certificate.display();
        let problem = match (exists(certificate), self.renew) {
            _ if !exists(&paths.key) => {
                format!("there is no CA in {}; check --dir, or create one with `cert ca`", self.files.dir.display())
            }
            (true, false) => format!("{certificate_name} already exists; add --renew to replace it"),
            (false, true) => format!("{certificate_name} does not exist; check the name, or omit --renew"),
            _ => return Ok(Authority::load(&paths)?),
        };
        Err(Failure::Refused(problem))
    }

    fn issue_node(&self, hosts: &[String], output: &Output) -> Result<(), Failure> {
        let dir = self.files.dir.join("nodes").join(&self.name);
        let authority = self.prepare(&dir.join(NODE_CERTIFICATE_FILE))?;
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        let issued = authority.issue_node(&self.name, &hosts, valid_for(self.days)).map_err(usage)?;
        // A renewal keeps the node's password, which the operator may have changed.
        let password = if self.renew { &dir } else { &self.files.dir }.join(ADMIN_PASSWORD_FILE);
        authority.write_security_dir(&dir, &issued, &Password::read(&password)?)?;
        let next = if self.renew {
            "Copy node.pem and node.key to the node, which loads them without a restart.".into()
        } else {
            format!(
                "Copy it to the node, and start the node with --security-dir. Then connect:\n  \
                 walrus-cli --addr HOST:PORT --tls-ca {} --user admin --password-file {} cluster status",
                self.files.authority().certificate.display(),
                password.display()
            )
        };
        let message = format!("wrote {}, valid for {}\n{next}", dir.display(), hosts.join(", "));
        Ok(output.done(json!({ "security_dir": shown(&dir), "hosts": hosts }), &message)?)
    }

    fn issue_client(&self, output: &Output) -> Result<(), Failure> {
        let dir = self.files.dir.join("clients");
        let name = &self.name;
        let paths = KeyPairPaths { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) };
        let issued = self.prepare(&paths.certificate)?.issue_client(name, valid_for(self.days)).map_err(usage)?;
        create_private_dir(&dir)?;
        issued.write(&paths)?;

        let certificate = shown(&paths.certificate);
        let key = shown(&paths.key);
        let ca = shown(&self.files.dir.join(CA_FILE));
        let message = format!(
            "wrote {certificate} and {key}\n\
             It needs a listener with auth=cert, and ca.pem as --client-ca. Grant access, then connect:\n  \
             walrus-cli acl add --user CN={name} --producer --topic TOPIC\n  \
             walrus-cli --addr HOST:PORT --tls-ca {ca} --tls-cert {certificate} --tls-key {key} topic list"
        );
        let fields = json!({ "certificate": certificate, "key": key, "principal": format!("User:CN={name}") });
        Ok(output.done(fields, &message)?)
    }
}

/// Returns true also for a dangling link, which may point to a volume that is not mounted.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

fn create_private_dir(dir: &Path) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| file_error(dir, error))
}

fn file_error(path: &Path, error: io::Error) -> Failure {
    Failure::File { path: shown(path), error }
}
