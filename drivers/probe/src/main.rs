//! `walrus-probe REPLICAS CLUSTER...` lets `make` reject a wrong address before the long build.
//! `REPLICAS` may be empty.

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((replicas, clusters)) = words.split_first() else { return };
    if let Err(error) = walrus_probe::probe(clusters, Some(replicas.as_str()).filter(|text| !text.is_empty())) {
        eprintln!("error: {error}");
        std::process::exit(2);
    }
}
