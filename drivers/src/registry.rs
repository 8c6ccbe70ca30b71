//! The list of all systems: those with a Rust driver, and those defined by a folder alone.

use crate::folder::{self, FolderSystem};
use crate::{Deployment, System, Tools};

/// Returns every system, including the ceilings. `raw` appears once per deployment.
pub fn systems(tools: &Tools) -> Vec<Box<dyn System>> {
    if !tools.clusters.is_empty() {
        return tools.clusters.iter().map(|cluster| Box::new(cluster.clone()) as Box<dyn System>).collect();
    }
    let mut systems = drivers();
    let dir = tools.systems_dir.as_deref();
    for name in folder::names(dir) {
        if systems.iter().all(|system| system.name() != name) {
            systems.push(Box::new(FolderSystem::new(dir, &name)));
        }
    }
    systems
}

/// Returns the system with this name and deployment.
pub fn find(tools: &Tools, name: &str, deployment: Deployment) -> Option<Box<dyn System>> {
    systems(tools).into_iter().find(|system| system.name() == name && system.deployment() == deployment)
}

/// Returns the Rust driver with this name, without reading any folder. For `raw`, it is the embedded one.
pub fn driver(name: &str) -> Option<Box<dyn System>> {
    drivers().into_iter().find(|system| system.name() == name)
}

/// Returns the systems that have a Rust driver.
fn drivers() -> Vec<Box<dyn System>> {
    let mut drivers: Vec<Box<dyn System>> = vec![
        Box::new(crate::null::Null),
        #[cfg(target_os = "linux")]
        Box::new(crate::raw::Raw),
        #[cfg(target_os = "linux")]
        Box::new(crate::raw::server::RawNetworked),
        Box::new(crate::walrus::Walrus),
        Box::new(crate::walrus::Baseline),
        Box::new(crate::walrus_embedded::WalrusEmbedded),
        #[cfg(feature = "upstream")]
        Box::new(crate::upstream::Upstream),
        #[cfg(not(feature = "upstream"))]
        Box::new(crate::not_built::NotBuilt {
            name: "upstream",
            feature: "upstream",
            deployment: Deployment::Embedded,
        }),
        #[cfg(feature = "rocksdb")]
        Box::new(crate::rocksdb::RocksDb),
        #[cfg(not(feature = "rocksdb"))]
        Box::new(crate::not_built::NotBuilt { name: "rocksdb", feature: "rocksdb", deployment: Deployment::Embedded }),
    ];
    drivers.extend(kafka_drivers());
    drivers
}

#[cfg(feature = "kafka")]
fn kafka_drivers() -> [Box<dyn System>; 3] {
    [Box::new(crate::kafka::Kafka), Box::new(crate::kafka::KafkaJava), Box::new(crate::kafka::WalrusKafka)]
}

#[cfg(not(feature = "kafka"))]
fn kafka_drivers() -> [Box<dyn System>; 3] {
    ["kafka", "kafka-java", "walrus-kafka"].map(|name| -> Box<dyn System> {
        Box::new(crate::not_built::NotBuilt { name, feature: "kafka", deployment: Deployment::Networked })
    })
}
