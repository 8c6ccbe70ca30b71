//! Tiered storage on three nodes, with a real S3 server. `make check SUITE=tiering` installs the server and runs these.

mod copied_cluster;
mod damage;
mod outages;
mod restore;
mod support;
mod uploads;
