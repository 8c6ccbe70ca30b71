//! Bad days, one after the other, for as long as one likes: `make soak MINUTES=120 SEED=7 TIER=synced`.
//!
//! Real processes under mixed load, each on a machine and a network of its own, meet troubles that a seed
//! decides: [`plan`] lists them. The load works on new topics every minute, since the checker needs the whole
//! history of a topic; one more topic is as old as the run. Memory and descriptors of the nodes are watched.

mod plan;
mod run;
mod topics;
mod trouble;
mod vitals;

#[test]
#[ignore = "long: twenty minutes of faults; needs root"]
fn one_bad_day_after_the_other() {
    run::run(&run::Options::from_env());
}
