//! The rules for members, on a clock that the tests move.

use super::*;

const SESSION: Duration = Duration::from_secs(10);

fn join_request(id: &str, instance_id: Option<&str>, metadata: &str) -> JoinRequest {
    JoinRequest {
        member_id: if instance_id.is_some() { String::new() } else { id.to_owned() },
        instance_id: instance_id.map(str::to_owned),
        client_id: "client".to_owned(),
        address: None,
        session: SESSION,
        rebalance: 6 * SESSION,
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), metadata.as_bytes().to_vec())],
        needs_id: true,
    }
}

/// A group whose clock the test moves.
struct Tried {
    group: Group,
    budget: Arc<MemoryBudget>,
    now: Instant,
}

impl Tried {
    fn new() -> Self {
        Tried { group: Group::default(), budget: Arc::new(MemoryBudget::new(0, 1 << 20)), now: Instant::now() }
    }

    /// A member that has had its id already, and says `metadata` of itself.
    fn join_saying(&mut self, id: &str, instance_id: Option<&str>, metadata: &str) -> (String, Option<i32>) {
        let joining = join_request(id, instance_id, metadata);
        self.group.given.insert(id.to_owned(), (self.now + SESSION, self.budget.force_reserve(0)));
        self.group.join(&joining, &self.budget, || id.to_owned(), self.now).expect("it may join")
    }

    fn join(&mut self, id: &str) -> Option<i32> {
        self.join_saying(id, None, "topics").1
    }

    fn after(&mut self, pause: Duration) {
        self.now += pause;
        self.group.look_at(self.now);
    }

    /// The leader shares the partitions out.
    fn share(&mut self) {
        let given = self.group.assignment(Some(&HashMap::new()));
        self.group.assign(given, &self.budget, self.now);
    }

    fn joined(&self, id: &str, before: Option<i32>) -> Result<Joined, GroupError> {
        self.group.joined(id, None, before).expect("the others have joined")
    }

    fn hear_from(&mut self, id: &str) {
        self.group.check(id, None, self.group.generation, self.now).expect("a member");
    }
}

/// Its heartbeats queue behind the request that waits.
#[test]
fn whoever_waits_for_the_leader_does_not_fall_silent_but_the_leader_does() {
    let mut tried = Tried::new();
    tried.join("a");
    tried.join("b");
    tried.after(GATHER_TIME);
    assert_eq!((tried.group.phase, tried.group.leader.as_str()), (Phase::Sharing, "a"));
    tried.group.awaits_partitions("b");
    tried.after(SESSION);
    assert_eq!(tried.group.members.keys().collect::<Vec<_>>(), ["b"]);
    assert_eq!(tried.group.partitions("b", None, tried.group.generation), Some(Err(GroupError::Rebalancing)));
    tried.after(SESSION / 2);
    assert!(tried.group.members.contains_key("b"), "it has the time of a session to join again");
}

#[test]
fn a_member_hears_of_its_round_though_the_next_one_has_begun() {
    let mut tried = Tried::new();
    let before = tried.join("a");
    tried.after(GATHER_TIME);
    tried.join("b");
    let joined = tried.joined("a", before).expect("some clients take no refusal here");
    assert_eq!((joined.generation, joined.leader.as_str()), (1, "a"));
    assert_eq!(tried.group.partitions("a", None, tried.group.generation), Some(Err(GroupError::Rebalancing)));
}

#[test]
fn a_member_that_waited_while_the_log_was_read_anew_joins_again() {
    let mut tried = Tried::new();
    tried.join("a");
    tried.after(GATHER_TIME);
    tried.share();
    let before = tried.join("a");
    assert_eq!((before, tried.group.joined("a", None, before)), (Some(1), None));
    let in_log = tried.group.assignment(None);
    tried.group = Group::default();
    tried.group.assign(in_log, &tried.budget, tried.now);
    assert_eq!(tried.joined("a", before), Err(GroupError::NotCoordinator));
}

#[test]
fn a_process_that_comes_back_disturbs_nobody_though_it_says_something_else_of_itself() {
    let mut tried = Tried::new();
    tried.join_saying("one", Some("one"), "reads 0 and 1");
    tried.join("b");
    tried.after(GATHER_TIME);
    tried.share();
    tried.after(SESSION / 2);
    assert_eq!(tried.join_saying("again", Some("one"), "reads nothing yet"), ("again".to_owned(), None));
    // This is written down, which is no sign of life of the others.
    tried.share();
    tried.after(SESSION / 2);
    assert_eq!(tried.group.members.keys().collect::<Vec<_>>(), ["again"]);
}

#[test]
fn a_group_that_its_last_member_has_left_without_a_word_is_noticed() {
    let mut tried = Tried::new();
    tried.join("a");
    tried.after(GATHER_TIME);
    tried.share();
    tried.after(SESSION / 2);
    tried.hear_from("a");
    tried.after(SESSION / 2);
    assert!(!tried.group.has_been_left());
    tried.after(SESSION / 2);
    assert!(tried.group.has_been_left());
    tried.share();
    assert!(!tried.group.has_been_left(), "it has been written down");
}

/// With another answer it would join again, take the place back, and so on for ever.
#[test]
fn a_process_that_waits_is_told_for_good_that_another_one_has_its_place() {
    let mut tried = Tried::new();
    let (_, before) = tried.join_saying("one", Some("one"), "topics");
    tried.join_saying("another", Some("one"), "topics");
    assert_eq!(tried.group.joined("one", Some("one"), before), Some(Err(GroupError::Fenced)));
    assert_eq!(tried.group.partitions("one", Some("one"), 1), Some(Err(GroupError::Fenced)));
    assert_eq!(tried.group.partitions("nobody", None, 1), Some(Err(GroupError::UnknownMember)));
}

/// As when all consumers of a group have gone over to another way of sharing, one by one.
#[test]
fn whoever_reads_the_log_knows_the_protocol_that_was_chosen_last() {
    let mut there = Tried::new();
    there.join("a");
    there.share();
    let mut here = Tried::new();
    let mut assignment = there.group.assignment(None);
    here.group.assign(assignment.clone(), &here.budget, here.now);
    assignment.protocol = "sticky".to_owned();
    here.group.assign(assignment, &here.budget, here.now);
    let known = |group: &Group| group.members["a"].protocols[0].0.clone();
    assert_eq!((known(&there.group), known(&here.group)), ("range".to_owned(), "sticky".to_owned()));
}

/// The log may have been read anew since, and not tell of the round that a member waits for.
#[test]
fn nobody_is_told_what_it_read_in_an_earlier_round() {
    let mut tried = Tried::new();
    tried.join("a");
    tried.after(GATHER_TIME);
    tried.share();
    let generation = tried.group.generation;
    assert!(matches!(tried.group.partitions("a", None, generation), Some(Ok(_))));
    assert_eq!(tried.group.partitions("a", None, generation + 1), Some(Err(GroupError::IllegalGeneration)));
}

/// Lets the rebalance timeout pass while these members send heartbeats.
fn heartbeat_through_rebalance_timeout(tried: &mut Tried, ids: &[&str]) {
    for _ in 0..12 {
        ids.iter().for_each(|id| tried.hear_from(id));
        tried.after(SESSION / 2);
    }
}

/// Returns a group in which `a`, the leader, and `b` have joined and have not sent `SyncGroup` yet.
fn joined_pair() -> Tried {
    let mut tried = Tried::new();
    tried.join("a");
    tried.join("b");
    tried.after(GATHER_TIME);
    tried
}

#[test]
fn a_leader_that_never_syncs_is_evicted_and_the_waiting_members_rejoin() {
    let mut tried = joined_pair();
    tried.group.awaits_partitions("b");
    heartbeat_through_rebalance_timeout(&mut tried, &["a"]);
    assert_eq!(tried.group.members.keys().collect::<Vec<_>>(), ["b"]);
    assert_eq!(tried.group.partitions("b", None, tried.group.generation), Some(Err(GroupError::Rebalancing)));
}

#[test]
fn a_follower_is_evicted_only_if_it_never_syncs() {
    for (syncs, members) in [(true, 2), (false, 1)] {
        let mut tried = joined_pair();
        tried.share();
        if syncs {
            tried.group.awaits_partitions("b");
        }
        heartbeat_through_rebalance_timeout(&mut tried, &["a", "b"]);
        assert_eq!((tried.group.members.len(), tried.group.is_joining()), (members, !syncs));
    }
}

#[test]
fn a_rebalance_ends_even_if_no_member_rejoins() {
    let mut tried = joined_pair();
    tried.share();
    tried.group.leave("a", None, tried.now);
    heartbeat_through_rebalance_timeout(&mut tried, &["b"]);
    assert_eq!(tried.group.phase, Phase::Empty);
}

#[test]
fn pending_member_ids_count_against_the_budget_until_the_session_timeout() {
    let mut tried = Tried::new();
    tried.budget = Arc::new(MemoryBudget::new(0, 10_000));
    let request = JoinRequest { member_id: String::new(), ..join_request("", None, "topics") };
    let join = |tried: &mut Tried, id: u32| tried.group.join(&request, &tried.budget, || id.to_string(), tried.now);
    assert!((0..1000).any(|id| join(&mut tried, id) == Err(GroupError::TooManyMembers)));
    tried.after(SESSION);
    assert_eq!(tried.budget.used_bytes(), 0);
}

#[test]
fn assignments_and_members_loaded_from_the_log_count_against_the_budget() {
    let mut tried = joined_pair();
    let given = |bytes| HashMap::from([("a".to_owned(), vec![0; bytes])]);
    assert_eq!(tried.group.check_assignment(&given(1 << 20), &tried.budget), Err(GroupError::TooManyMembers));
    let assignment = tried.group.assignment(Some(&given(600_000)));
    let mut successor = Tried::new();
    for coordinator in [&mut tried, &mut successor] {
        coordinator.group.assign(assignment.clone(), &coordinator.budget, coordinator.now);
        assert!(coordinator.budget.used_bytes() > 600_000);
        assert_eq!(coordinator.group.check_assignment(&given(600_000), &coordinator.budget), Ok(()), "it is replaced");
    }
}
