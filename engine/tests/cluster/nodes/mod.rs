//! Nodes that are killed, paused or restarted, or whose clock is wrong.

mod followers_killed;
mod full_stop;
mod leader_killed;
mod one_node;
mod paused_leader;
mod rolling_restart;
mod rolling_upgrade;
mod wrong_clock;
