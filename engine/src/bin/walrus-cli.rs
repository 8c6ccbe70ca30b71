//! The command-line client. It is a binary of this package so that `cargo install --path engine` installs it too.

fn main() -> std::process::ExitCode {
    walrus_cli::main()
}
