//! `walrus-probe REPLICAS CLUSTER...` lets `make` reject a wrong address or file before the long build.
//! `REPLICAS` may be empty.

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((replicas, clusters)) = words.split_first() else { return };
    if let Err(error) = probe(clusters, Some(replicas.as_str()).filter(|text| !text.is_empty())) {
        eprintln!("error: {error}");
        std::process::exit(2);
    }
}

fn probe(texts: &[String], replicas: Option<&str>) -> Result<(), String> {
    let clusters = walrus_probe::parse_clusters(texts)?;
    let mut sizes = Vec::new();
    for cluster in &clusters {
        if cluster.properties.is_some() {
            // Only the harness can log in.
            cluster.reach()?;
        } else {
            sizes.push((cluster.name.as_str(), cluster.count_brokers(walrus_probe::plaintext_metadata)?));
        }
    }
    walrus_probe::replicas(replicas, &sizes).map(drop)
}
