//! The command-line client. It is a binary of this package so that `cargo install --path engine` installs it too.

fn main() -> std::process::ExitCode {
    walrus_common::platform::nss::use_builtin_services();
    walrus_cli::main()
}
