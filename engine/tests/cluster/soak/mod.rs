//! A soak test with random faults: `make soak MINUTES=120 SEED=7 DURABILITY=synced`.
//!
//! Each node runs on its own simulated machine and network namespace, in one of three zones, under mixed load. A seed
//! determines the sequence of faults; see [`plan`]. The load moves to new topics every minute, because the checker needs
//! a topic's full history in memory. One further topic lives for the whole run. The nodes' memory and file descriptors are
//! checked for leaks.

mod incident;
mod jobs;
mod links;
mod mechanisms;
mod mirror;
mod plan;
mod pressure;
mod resource_usage;
mod run;
mod topics;

#[test]
#[ignore = "long: twenty minutes of faults; needs root"]
fn random_faults_violate_no_guarantee() {
    run::run(&run::Options::from_env());
}
