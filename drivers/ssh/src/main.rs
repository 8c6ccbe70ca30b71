//! `walrus-ssh FILE [java]` lets `make` reject a hosts file before the long build. With `java`, Kafka is to run.

use std::path::Path;

use walrus_ssh::check::Survey;
use walrus_ssh::{Error, HostsFile};

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((file, needs)) = words.split_first() else { return };
    if let Err(error) = check(Path::new(file), needs == ["java"]) {
        error.to_string().lines().for_each(|line| eprintln!("error: {line}"));
        std::process::exit(2);
    }
}

fn check(file: &Path, needs_java: bool) -> Result<(), Error> {
    let survey = Survey::of(&HostsFile::read(file)?)?;
    if needs_java { survey.check_java() } else { Ok(()) }
}
