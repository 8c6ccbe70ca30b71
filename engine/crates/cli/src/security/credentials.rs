//! The options with which the client connects to a cluster in secure mode.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};
use walrus_client::{ClientConfig, ClientTls, KeyPairPaths, Login, Password, TokenSource};

use crate::failure::Failure;

/// The id of a `--user` that follows a command and names the user who logs in.
const LATE_USER: &str = "late_user";

// The variables start with `WALRUS_CLI_`, because a broker reads `WALRUS_TLS_CERT` as its own setting.
#[derive(Debug, clap::Args)]
pub(crate) struct Credentials {
    /// Connect with TLS, and trust the CA certificates in this PEM file.
    #[arg(long, global = true, env = "WALRUS_CLI_TLS_CA", value_name = "FILE", help_heading = "Secure mode")]
    tls_ca: Option<PathBuf>,
    /// Client certificate, for a listener with auth=cert.
    #[arg(long, global = true, env = "WALRUS_CLI_TLS_CERT", value_name = "FILE", help_heading = "Secure mode")]
    tls_cert: Option<PathBuf>,
    /// Private key of the client certificate.
    #[arg(long, global = true, env = "WALRUS_CLI_TLS_KEY", value_name = "FILE", help_heading = "Secure mode")]
    tls_key: Option<PathBuf>,
    /// Log in as this user. Put it before `acl` and `quota`, which have a --user of their own.
    #[arg(long, env = "WALRUS_CLI_USER", value_name = "NAME", help_heading = "Secure mode")]
    user: Option<String>,
    /// File that holds the user's password. Without it, the password is asked for on the terminal.
    #[arg(long, global = true, env = "WALRUS_CLI_PASSWORD_FILE", value_name = "FILE", help_heading = "Secure mode")]
    password_file: Option<PathBuf>,
    /// Log in with the OAuth token in this file, in place of a user. It is read again for each login.
    #[arg(long, global = true, env = "WALRUS_CLI_TOKEN_FILE", value_name = "FILE", help_heading = "Secure mode")]
    token_file: Option<PathBuf>,
}

/// Adds `--user` to each command below `parent` that has none. A global option would clash with those that have one.
pub(crate) fn accept_late_user(parent: Command) -> Command {
    parent.mut_subcommands(|command| {
        if command.get_arguments().any(|arg| arg.get_long() == Some("user")) {
            return command;
        }
        let user = Arg::new(LATE_USER).long("user").value_name("NAME").help("Log in as this user");
        accept_late_user(command).arg(user.help_heading("Secure mode"))
    })
}

impl Credentials {
    /// Takes over the options that [`accept_late_user`] added.
    pub(crate) fn read_late_user(&mut self, mut matches: &ArgMatches) {
        while let Some((_, below)) = matches.subcommand() {
            if let Ok(Some(user)) = below.try_get_one::<String>(LATE_USER) {
                self.user = Some(user.clone());
            }
            matches = below;
        }
    }

    /// Reads the files into `config`, and asks for the password if there is no file for it.
    pub(crate) fn load(&self, config: &mut ClientConfig) -> Result<(), Failure> {
        let usage = |text: &str| Err(Failure::Usage(text.into()));
        let own = match (self.tls_cert.clone(), self.tls_key.clone()) {
            (None, None) => None,
            (Some(_), Some(_)) if self.tls_ca.is_none() => return usage("--tls-cert needs TLS; add --tls-ca"),
            (Some(certificate), Some(key)) => Some(KeyPairPaths { certificate, key }),
            _ => return usage("--tls-cert and --tls-key belong together; give both"),
        };
        config.tls = self.tls_ca.as_deref().map(|ca| ClientTls::load(ca, own.as_ref())).transpose()?;
        if let Some(path) = &self.token_file {
            if self.user.is_some() || self.password_file.is_some() {
                return usage(
                    "--token-file replaces --user and --password-file; remove them, or unset their variables",
                );
            }
            let source = TokenSource::file(path);
            let first = source.fetch().map_err(|error| Failure::Usage(format!("--token-file: {error}")))?;
            // A pipe, as from `<(kubectl create token ...)`, can be read only once.
            let fixed = TokenSource::new(move || Ok(String::from_utf8_lossy(first.expose()).into_owned()));
            config.token = Some(if path.is_file() { source } else { fixed });
        }
        config.login = match (self.user.clone(), &self.password_file) {
            (None, None) => None,
            (None, Some(_)) => return usage("--password-file needs a user; add --user before the command"),
            (Some(user), Some(path)) => Some(Login { user, password: Password::read(path)? }),
            (Some(user), None) => {
                let password = ask_password(&format!("Password of {user}: "), "--password-file")?;
                Some(Login { user, password })
            }
        };
        Ok(())
    }
}

/// Reads a password from the terminal without showing it. `flag` is the alternative for scripts.
pub(super) fn ask_password(prompt: &str, flag: &str) -> Result<Password, Failure> {
    if !io::stdin().is_terminal() && !io::stderr().is_terminal() {
        return Err(Failure::Usage(format!("there is no terminal on which to ask for the password; add {flag}")));
    }
    match rpassword::prompt_password(prompt) {
        Ok(typed) if typed.is_empty() => Err(Failure::Usage("a password must not be empty".into())),
        Ok(typed) => Ok(Password::new(typed)),
        Err(error) => Err(Failure::Usage(format!("failed to read the password: {error}; add {flag}"))),
    }
}
