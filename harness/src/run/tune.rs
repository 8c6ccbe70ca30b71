//! Searches for the best settings of `raw`, so that the ceiling is the hardware's and not that of one way to write.

use crate::error::{RunError, check_stop};
use crate::plan::Plan;
use crate::plan::division::Division;
use crate::plan::profile::RowName;
use crate::results::case::Case;
use crate::results::flags::Flags;
use crate::run;
use crate::run::warm_servers::WarmServers;
use crate::run::warm_up::WarmUp;
use crate::run::{Env, Task};
use walrus_worker::protocol::Load;

/// Volume of a trial, small enough to avoid kernel throttling.
const TRIAL_BYTES: u64 = 1 << 30;

/// Finds the best embedded `raw` settings for the case's [`Case::ceiling_key`] and stores them in `env`.
pub fn best_raw(env: &mut Env, plan: &Plan, case: &Case) -> Result<(), RunError> {
    let key = case.ceiling_key();
    let mut best: Option<(f64, toml::Table)> = None;
    for table in walrus_drivers::raw::combinations(key.0).into_iter().take(plan.profile.raw_trials_max) {
        check_stop()?;
        let rate = try_raw(env, plan, case, &table)?;
        if best.as_ref().is_none_or(|(best_rate, _)| rate > *best_rate) {
            best = Some((rate, table));
        }
    }
    if let Some((_, table)) = best {
        env.raw_settings.insert(key, table);
    }
    Ok(())
}

fn try_raw(env: &mut Env, plan: &Plan, case: &Case, table: &toml::Table) -> Result<f64, RunError> {
    if plan.profile.raw_trial_s <= 0.0 {
        return Ok(0.0);
    }
    env.raw_settings.insert(case.ceiling_key(), table.clone());
    let row = RowName::raw();
    let task = trial_task("raw-trial", case, row, plan.profile.raw_trial_s);
    let mut servers = WarmServers::new(&env.bench_dir, WarmUp { window_s: 0.0, s_max: 0.0 });
    Ok(run::run(env, &mut servers, &task)?.summary.records_per_s)
}

fn trial_task(workload: &str, case: &Case, row: RowName, seconds: f64) -> Task {
    Task {
        run_id: "trial".into(),
        workload: workload.into(),
        case: case.clone(),
        row,
        round: 1,
        kill: false,
        load: Load {
            record_bytes: case.record_bytes(),
            seconds: Some(seconds),
            payload_bytes: Some(TRIAL_BYTES),
            ..Load::default()
        },
        division: Division::default(),
        backlog_bytes: 0,
        flags: Flags::default(),
    }
}
