//! Checks the clients' histories at the end of a run.

use walrus_common::types::Durability;
use walrus_metadata::sim::replicas;
use walrus_testkit::checker::{self, Violation};
use walrus_testkit::idempotent::OUT_OF_ORDER_ERROR;

use super::Run;
use crate::load::{IDEMPOTENT_PRODUCER, Topic};

impl Run {
    /// Returns true if a write quorum of replicas may have lost records. The fragile machine always counts as one.
    fn may_have_lost(&self, topic: &Topic) -> bool {
        let mut others = self.hosts.iter().filter(|host| !self.faults.is_fragile(host));
        topic.durability == Durability::PageCache && others.any(|host| host.possibly_lost().contains(&topic.id.get()))
    }

    pub(super) fn verdict(self, shows_history: bool) -> Result<String, Vec<String>> {
        let has_lost_power = self.hosts.iter().any(|host| host.has_lost_power());
        let may_repeat = |topic: usize| has_lost_power && self.shared.topics[topic].durability == Durability::PageCache;
        let groups = self.groups.iter().filter(|_| self.plan.clocks_in_bounds);
        let mut broken: Vec<String> = groups.flat_map(|group| group.violations(may_repeat)).collect();
        for topic in self.shared.topics.iter().filter(|topic| topic.has_retention) {
            topic.history.borrow_mut().final_state.lost = replicas::gaps(topic.id.get());
        }
        if let Some(clients) = &self.keyed {
            let mut history = clients.history();
            for (partition, topic) in history.partitions.iter_mut().zip(&self.shared.topics) {
                partition.lost = topic.history.borrow().final_state.lost.clone();
            }
            broken.extend(checker::transactions::check(&history).iter().map(ToString::to_string));
            if shows_history {
                history.lines().for_each(|line| println!("{line}"));
            }
            if let Some(latecomers) = &self.latecomers {
                broken.extend(latecomers.violations(&history).iter().map(|it| format!("latecomers: {it}")));
            }
            if let Some(queue) = &self.queue {
                let mut violations = checker::queue::check(&queue.history(), &history);
                violations.retain(|it| !it.redelivered().is_some_and(|place| may_repeat(place.partition)));
                broken.extend(violations.iter().map(ToString::to_string));
                if shows_history {
                    queue.history().lines().for_each(|line| println!("{line}"));
                }
            }
        }
        for topic in &self.shared.topics {
            let violations = checker::check(&topic.history.borrow(), &topic.logs.borrow());
            let has_lost = !topic.history.borrow().final_state.lost.is_empty();
            let counted = |violation: &Violation| {
                (self.plan.clocks_in_bounds || !needs_clocks(violation)) && !(has_lost && is_repeated(violation))
            };
            broken.extend(violations.iter().filter(|it| counted(it)).map(|it| format!("{}: {it}", topic.name)));
            if self.plan.clocks_in_bounds && !has_lost && topic.history.borrow().errors.contains_key(OUT_OF_ORDER_ERROR)
            {
                broken.push(format!("{}: the idempotent producer got OUT_OF_ORDER_SEQUENCE_NUMBER", topic.name));
            }
        }
        let reporting = self.shared.topics.iter().filter(|topic| !topic.history.borrow().final_state.lost.is_empty());
        let (honest, false_alarms): (Vec<&Topic>, Vec<&Topic>) = reporting.partition(|topic| self.may_have_lost(topic));
        broken.extend(false_alarms.iter().map(|topic| {
            let lost = &topic.history.borrow().final_state.lost;
            format!("S11: {} reports {lost:?} as lost, but fewer than a write quorum of replicas lost data", topic.name)
        }));
        if broken.is_empty() {
            let ((acked, sent), time) = (self.shared.acked_and_sent(), self.sim.elapsed().as_secs_f64());
            let mut work = match &self.keyed {
                Some(clients) => clients.history().summary(),
                None => format!("{acked} of {sent} records acknowledged"),
            };
            if let Some(queue) = &self.queue {
                work += &format!(", {}", queue.history().summary());
            }
            let commits: usize = self.groups.iter().map(|group| group.acked()).sum();
            Ok(format!("{work}, {commits} commits by groups, {} topics report losses, {time:.1} s", honest.len()))
        } else {
            Err(broken)
        }
    }
}

/// Returns true if the violation results from an idempotent batch being stored again. That is allowed after a data
/// loss, which also loses producer state. A group that read the first instance then appears to skip to the second.
fn is_repeated(violation: &Violation) -> bool {
    let (Violation::Twice { id, .. } | Violation::OutOfOrder { later: id, .. } | Violation::Skipped { id, .. }) =
        violation
    else {
        return false;
    };
    id.producer == IDEMPOTENT_PRODUCER
}

/// Returns true if the violated guarantee depends on bounded clock drift. Reads at the end of the log do; writes do
/// not.
fn needs_clocks(violation: &Violation) -> bool {
    matches!(violation, Violation::Stale { .. } | Violation::Skipped { .. } | Violation::Withheld { .. })
}
