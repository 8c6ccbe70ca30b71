//! S1 after the seal: who is named by a sealed segment holds it, and keeps it.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use walrus_common::sim::{elapsed, trace};
use walrus_common::types::SegmentUid;
use walrus_store::SegmentSpec;

use crate::state::segment_spec::segment_spec;
use crate::state::{Command, Outcome, Phase, Replica, State};

/// The metadata name other nodes than before as holders of a sealed segment.
#[derive(Debug, Clone)]
pub struct Renamed {
    pub(crate) spec: SegmentSpec,
    /// Records in it.
    pub(crate) count: u64,
    /// Who is named now.
    pub nodes: Vec<u64>,
    /// Who was not named before.
    pub new: Option<u64>,
}

#[derive(Default)]
struct Copies {
    /// Commands that led to what is known here: the newest state that any node has applied.
    commands: u64,
    named: HashMap<SegmentUid, Vec<Replica>>,
    renamed: Vec<Renamed>,
    /// The topics that there are.
    topics: BTreeSet<u64>,
    /// The open segment of each topic that is led, and since when it has been, without a break.
    led: HashMap<u64, (u64, Duration)>,
    /// Who led the segment that was sealed last, until somebody asks.
    deposed: Option<u64>,
    broken: Option<String>,
}

thread_local! {
    static COPIES: RefCell<Copies> = RefCell::default();
}

/// These open segments are led now, as (topic, number).
pub fn note_led(open: impl Iterator<Item = (u64, u64)>) {
    let now = elapsed();
    COPIES.with_borrow_mut(|copies| {
        let since = |topic, number| copies.led.get(&topic).filter(|(known, _)| *known == number).map(|known| known.1);
        copies.led = open.map(|(topic, number)| (topic, (number, since(topic, number).unwrap_or(now)))).collect();
    });
}

/// Topics whose open segment has not been led without a break since `time`. Only while it is do its copies note that
/// they are at rest, so a loss of power puts them in doubt.
pub fn restless_since(time: Duration) -> Vec<u64> {
    COPIES.with_borrow(|copies| {
        let rests = |topic: &u64| copies.led.get(topic).is_some_and(|(_, since)| *since <= time);
        copies.topics.iter().copied().filter(|topic| !rests(topic)).collect()
    })
}

/// A node has applied a command, which has led to this state. What the first one does counts.
pub(crate) fn applied(state: &State, command: &Command, outcome: &Outcome) {
    COPIES.with_borrow_mut(|copies| {
        if state.commands <= copies.commands {
            return;
        }
        copies.commands = state.commands;
        if let Outcome::Created(id) = outcome {
            copies.topics.insert(*id);
        }
        // The same names again only say that one of the copies is whole.
        if let (Command::SetReplicas { uid, from, to, .. }, Outcome::Applied(_)) = (command, outcome)
            && from != to
        {
            copies.renamed.extend(renamed(state, *uid, from));
        }
        if let (Command::SealAndOpen { closings, .. }, Outcome::Applied(_)) = (command, outcome) {
            copies.deposed = closings.iter().find_map(|closing| leader(state, closing.segment.uid));
        }
        if matches!(command, Command::SetReplicas { .. } | Command::SealAndOpen { .. } | Command::RecordLoss { .. }) {
            copies.named = named(state);
        }
    });
}

fn leader(state: &State, uid: SegmentUid) -> Option<u64> {
    let (_, topic) = state.partition_by_id(uid.partition_id)?;
    topic.segments.iter().find(|info| info.number == uid.number).map(|info| info.leader)
}

fn renamed(state: &State, uid: SegmentUid, from: &[Replica]) -> Option<Renamed> {
    let (_, topic) = state.partition_by_id(uid.partition_id)?;
    let info = topic.segments.iter().find(|info| info.number == uid.number)?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let new = info.replicas.iter().find(|replica| !from.contains(replica)).map(|replica| replica.node_id);
    let nodes = info.replicas.iter().map(|replica| replica.node_id).collect();
    Some(Renamed { spec: segment_spec(topic.id, &topic.config, info), count, nodes, new })
}

/// The holders of all sealed segments.
fn named(state: &State) -> HashMap<SegmentUid, Vec<Replica>> {
    let segments = state.topics.values().flat_map(|topic| topic.segments.iter().map(move |info| (topic.id, info)));
    let sealed = segments.filter(|(_, info)| matches!(info.phase, Phase::Sealed { .. }));
    sealed
        .map(|(partition_id, info)| (SegmentUid { partition_id, number: info.number }, info.replicas.clone()))
        .collect()
}

/// A node removes its copy of a segment.
pub(crate) fn removed(uid: SegmentUid, by: &Replica) {
    trace::note(format!("n{}", by.node_id), format!("removes its copy of segment {uid}"));
    COPIES.with_borrow_mut(|copies| {
        if copies.named.get(&uid).is_some_and(|named| named.contains(by)) {
            let broken = format!("S1: node {} has removed its copy of segment {uid}, which is counted on", by.node_id);
            copies.broken.get_or_insert(broken);
        }
    });
}

/// Segments whose holders have changed since the last call.
pub fn take_renamed() -> Vec<Renamed> {
    COPIES.with_borrow_mut(|copies| std::mem::take(&mut copies.renamed))
}

/// The node that led a segment which the metadata show sealed since the last call. It may not know it yet.
pub fn take_deposed() -> Option<u64> {
    COPIES.with_borrow_mut(|copies| copies.deposed.take())
}

/// The first copy that was not kept.
pub fn broken() -> Option<String> {
    COPIES.with_borrow(|copies| copies.broken.clone())
}
