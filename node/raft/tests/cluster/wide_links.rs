//! A leader and one voter on a link that delays, reorders and loses: appends overlap, and nothing
//! is concluded early.

use crate::support::*;
use futures::FutureExt;
use futures::future::{LocalBoxFuture, join, join_all, pending, select_all};
use glommio::timer::sleep;
use narad_hooks::tasks;
use narad_raft::limits::{APPENDS_IN_FLIGHT_MAX, APPENDS_PER_ROUND_TRIP};
use narad_raft::types::{Entry, LeaderId, LogId, TypeConfig, Vote};
use narad_raft::{ProposeError, RaftMessage, RaftMessageKind};
use openraft::entry::RaftEntry as _;
use openraft::raft::AppendEntriesRequest;
use std::cell::{Cell, RefCell};
use std::fmt::{Debug, Write as _};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::{Event, Level, Metadata, span};

/// Longer than the pause between two appends on a short link.
const SETTLE: Duration = Duration::from_millis(100);

/// The warnings and errors of this crate.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn lines_with(&self, text: &str) -> Vec<String> {
        let mut lines = self.0.lock().unwrap().clone();
        lines.retain(|line| line.contains(text));
        lines
    }
}

impl tracing::Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN && metadata.target().starts_with("narad_raft")
    }
    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |_: &tracing::field::Field, value: &dyn Debug| {
            write!(line, "{value:?} ").unwrap();
        });
        self.0.lock().unwrap().push(line);
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// Runs `test` with a leader and its one follower. In the end both have applied the same, which is
/// returned, and the follower was never said to have lost its log.
fn with_pair(slowness: u64, test: impl AsyncFnOnce(&Cluster, &Node, &Log)) -> Vec<String> {
    let log = Log::default();
    let _logging = tracing::subscriber::set_default(log.clone());
    run(async {
        let mut cluster = Cluster::new("wide");
        cluster.slowness = slowness;
        let nodes = [cluster.start("a").await, cluster.start("b").await];
        let members = ["a", "b"].map(|id| (id.to_owned(), peer(id)));
        nodes[0].initialize(members.into()).await.unwrap();
        write(&nodes, "first").await;
        converge(&nodes).await;
        cluster.net.conflicts.set(0);
        test(&cluster, &leader(&nodes).await, &log).await;
        cluster.net.shape(|_| [at_once(), at_once()]);
        let applied = converge(&nodes).await;
        assert_eq!(log.lines_with("no longer has"), [""; 0]);
        for node in nodes {
            cluster.stop(node).await;
        }
        applied[1..].to_vec()
    })
}

fn at_once() -> LocalBoxFuture<'static, ()> {
    async {}.boxed_local()
}

/// Holds messages back until it is opened.
#[derive(Clone, Default)]
struct Gate(watch::Sender<bool>);

impl Gate {
    fn passed(&self) -> LocalBoxFuture<'static, ()> {
        let gate = self.0.clone();
        async move {
            let _ = gate.subscribe().wait_for(|open| *open).await;
        }
        .boxed_local()
    }

    fn open(&self) {
        self.0.send_replace(true);
    }
}

fn has_entries(message: &RaftMessage) -> bool {
    message.kind == RaftMessageKind::AppendEntries
        && !String::from_utf8_lossy(&message.body).contains(r#""entries":[]"#)
}

/// Delays the appends with entries, which `shaper` gets by number from 0. Returns how many were
/// sent.
fn shape_appends(cluster: &Cluster, shaper: impl Fn(usize) -> Delays + 'static) -> Rc<Cell<usize>> {
    let sent = Rc::new(Cell::new(0));
    let count = sent.clone();
    cluster
        .net
        .shape(move |message| match has_entries(message) {
            true => shaper(count.replace(count.get() + 1)),
            false => [at_once(), at_once()],
        });
    sent
}

type Proposing = tasks::Task<Result<(u64, Vec<u8>), ProposeError>>;

fn propose(lead: &Node, number: usize) -> Proposing {
    let node = lead.clone();
    let text = number.to_string().into_bytes();
    tasks::spawn(async move { node.propose(text).await })
}

/// Proposes the numbers up to `count`, each when the one before was sent.
async fn propose_in_turn(lead: &Node, count: usize, sent: &Cell<usize>) -> Vec<Proposing> {
    let mut proposals = Vec::new();
    for number in 0..count {
        let before = sent.get();
        proposals.push(propose(lead, number));
        until("an append", || sent.get() > before).await;
    }
    proposals
}

/// Lets the pause before another append pass, and waits until both nodes have run since.
async fn settle(lead: &Node) {
    sleep(SETTLE).await;
    lead.confirm_leadership().await.unwrap();
}

/// Proposes a number, and waits until the leader has it in its log.
async fn propose_into_log(lead: &Node, number: usize) -> Proposing {
    let before = lead.status().last_log;
    let proposal = propose(lead, number);
    until("a new entry", || lead.status().last_log > before).await;
    proposal
}

async fn all_succeed(proposals: Vec<Proposing>) {
    for outcome in join_all(proposals).await {
        outcome.unwrap();
    }
}

#[test]
fn appends_overlap_up_to_their_bound() {
    let count = APPENDS_IN_FLIGHT_MAX + 1;
    let applied = with_pair(20, async |cluster, lead, _| {
        let answers = Gate::default();
        let gate = answers.clone();
        let sent = shape_appends(cluster, move |_| [at_once(), gate.passed()]);
        let mut proposals = propose_in_turn(lead, APPENDS_IN_FLIGHT_MAX, &sent).await;
        proposals.push(propose_into_log(lead, APPENDS_IN_FLIGHT_MAX).await);
        settle(lead).await;
        assert_eq!(sent.get(), APPENDS_IN_FLIGHT_MAX);
        answers.open();
        all_succeed(proposals).await;
    });
    let numbers: Vec<_> = (0..count).map(|number| number.to_string()).collect();
    assert_eq!(applied, numbers);
}

#[test]
fn appends_that_overtake_another_are_sent_again_and_accuse_nobody() {
    let applied = with_pair(10, async |cluster, lead, _| {
        let first = Gate::default();
        let gate = first.clone();
        let sent = shape_appends(cluster, move |number| match number {
            0 => [gate.passed(), at_once()],
            _ => [at_once(), at_once()],
        });
        let proposals = propose_in_turn(lead, 3, &sent).await;
        until("two conflicts", || cluster.net.conflicts.get() == 2).await;
        first.open();
        all_succeed(proposals).await;
        assert_eq!(sent.get(), 5);
    });
    assert_eq!(applied, ["0", "1", "2"]);
}

#[test]
fn later_answers_wait_for_a_lost_one_whose_outcome_is_unknown() {
    let applied = with_pair(20, async |cluster, lead, _| {
        let first_answer = Gate::default();
        let gate = first_answer.clone();
        let sent = shape_appends(cluster, move |number| match number {
            0 => [at_once(), gate.passed()],
            _ => [at_once(), at_once()],
        });
        let committed = lead.status().committed;
        let lost = lead.propose_within(b"lost".to_vec(), SETTLE).await;
        assert!(matches!(lost, Err(ProposeError::Unknown(_))), "{lost:?}");
        until("the first append", || sent.get() == 1).await;
        let proposals = propose_in_turn(lead, 2, &sent).await;
        settle(lead).await;
        assert_eq!((sent.get(), lead.status().committed), (3, committed));

        // An answer that meets a cut link ends its call as a timeout does.
        cluster.cut(lead.id());
        first_answer.open();
        until("the append is sent again", || sent.get() > 3).await;
        cluster.heal();
        all_succeed(proposals).await;
    });
    assert_eq!(applied, ["lost", "0", "1"]);
}

#[test]
fn an_answer_to_an_earlier_append_confirms_no_leader() {
    with_pair(10, async |cluster, lead, _| {
        let answers = [Gate::default(), Gate::default()];
        let gates = answers.clone();
        let sent = shape_appends(cluster, move |number| [at_once(), gates[number].passed()]);
        let mut proposals = propose_in_turn(lead, 2, &sent).await;

        // From here on nothing reaches the follower.
        let link = Gate::default();
        let gate = link.clone();
        cluster.net.shape(move |_| [gate.passed(), at_once()]);

        let node = lead.clone();
        let outcome = Rc::new(RefCell::new(None));
        let confirmed = outcome.clone();
        let confirming = tasks::spawn(async move {
            confirmed.replace(Some(node.confirm_leadership().await));
        });

        // The first commit is announced by an append without entries, which ends where the second
        // append does.
        for gate in answers {
            sleep(SETTLE).await;
            gate.open();
            proposals.remove(0).await.unwrap();
        }
        // This shows that the leader has run since the last answer.
        proposals.push(propose_into_log(lead, 2).await);
        assert_eq!(*outcome.borrow(), None);

        link.open();
        all_succeed(proposals).await;
        confirming.await;
        assert_eq!(*outcome.borrow(), Some(Ok(lead.term())));
    });
}

#[test]
fn an_unanswered_heartbeat_holds_back_the_next_only_for_a_while() {
    with_pair(10, async |cluster, lead, _| {
        // The first heartbeat is never answered. Its call ends only at the deadline of all calls,
        // which drops this token.
        let token = Rc::new(());
        let first_call = Rc::downgrade(&token);
        let token = Cell::new(Some(token));
        let overlapping = Rc::new(Cell::new(0));
        let count = overlapping.clone();
        cluster.net.shape(move |_| match token.take() {
            Some(token) => [
                pending().map(move |()| drop(token)).boxed_local(),
                at_once(),
            ],
            None => {
                count.update(|count| count + first_call.strong_count());
                [at_once(), at_once()]
            }
        });

        cluster.net.wait_calls(lead.id(), 2).await;
        assert!(overlapping.get() > 0);
    });
}

#[test]
fn a_change_of_members_waits_for_the_first_entry_of_a_new_leader() {
    with_pair(10, async |cluster, former, _| {
        let appends = Gate::default();
        let gate = appends.clone();
        shape_appends(cluster, move |_| [gate.passed(), at_once()]);
        let lead = cluster.net_node(if former.id() == "a" { "b" } else { "a" });
        former.transfer_leader(lead.id(), HANG).await.unwrap();
        until("the new leader", || lead.is_leader()).await;
        lead.confirm_leadership().await.unwrap();

        // Raft takes calls in order, so it has seen the change before the appends are let through.
        let (added, ()) = join(lead.add_learner("c", peer("c")), async {
            lead.confirm_leadership().await.unwrap();
            appends.open();
        })
        .await;
        assert_eq!(added, Ok(()));
    });
}

#[test]
fn no_append_overtakes_one_that_waits_for_room_in_the_log() {
    run(async {
        let cluster = Cluster::new("order");
        // A node that could not reserve its first segment at the start does that for its first
        // entry.
        let spare = cluster.options("b").dir.join("spare");
        std::fs::create_dir_all(&spare).unwrap();
        let node = cluster.start("b").await;
        std::fs::remove_dir(&spare).unwrap();

        let append = |prev_log_id, entries| {
            let request = AppendEntriesRequest::<TypeConfig> {
                vote: Vote::new_committed(1, "a".into()),
                prev_log_id,
                entries,
                leader_commit: None,
            };
            node.handle(RaftMessage {
                kind: RaftMessageKind::AppendEntries,
                body: serde_json::to_vec(&request).unwrap(),
            })
        };

        let id = LogId::new(LeaderId::new(1), 0);
        let appends = [
            append(None, vec![Entry::new_blank(id)]),
            append(Some(id), vec![]),
        ];
        for answer in join_all(appends).await {
            assert_eq!(String::from_utf8(answer.unwrap()).unwrap(), r#""Success""#);
        }
        cluster.stop(node).await;
    });
}

/// Gives the link a round trip of `percent` of the heartbeat's interval, and returns that in ms.
fn widen(cluster: &Cluster, percent: u64) -> u64 {
    let trip_ms = cluster.options("a").heartbeat_ms * percent / 100;
    let one_way = Duration::from_millis(trip_ms / 2);
    cluster
        .net
        .shape(move |_| [(); 2].map(|()| async move { sleep(one_way).await }.boxed_local()));
    trip_ms
}

#[test]
fn changes_and_barriers_pass_a_link_nearly_as_wide_as_a_heartbeat() {
    let applied = with_pair(4, async |cluster, lead, log| {
        widen(cluster, 80);
        lead.propose(b"far".to_vec()).await.unwrap();
        lead.read_barrier().await.unwrap();
        assert_eq!(log.lines_with("election_min_ms"), [""; 0]);
    });
    assert_eq!(applied, ["far"]);
}

#[test]
fn proposals_in_quick_succession_share_appends() {
    with_pair(10, async |cluster, lead, _| {
        let sent = Rc::new(Cell::new(0));
        let count = sent.clone();
        cluster.net.shape(move |message| {
            count.update(|count| count + usize::from(has_entries(message)));
            [at_once(), async { sleep(4 * SETTLE).await }.boxed_local()]
        });
        lead.propose(b"measured".to_vec()).await.unwrap();

        let began = Instant::now();
        let mut proposals = Vec::new();
        for number in 0..50 {
            proposals.push(propose(lead, number));
            sleep(Duration::from_millis(2)).await;
        }

        let pauses = began
            .elapsed()
            .div_duration_f64(4 * SETTLE / APPENDS_PER_ROUND_TRIP);
        assert!(
            sent.get() <= 2 + pauses as usize,
            "{sent:?} in {pauses} pauses"
        );
        all_succeed(proposals).await;
    });
}

#[test]
fn a_wider_link_causes_one_warning_with_a_setting_that_fits() {
    with_pair(1, async |cluster, _, log| {
        let trip_ms = widen(cluster, 120);
        let warnings = || log.lines_with("election_min_ms");
        until("a warning", || !warnings().is_empty()).await;
        // Either node may lead by now, and only a leader keeps calling.
        select_all(["a", "b"].map(|id| cluster.net.wait_calls(id, 3).boxed_local())).await;
        let [warning] = &warnings()[..] else {
            panic!("{:?}", warnings());
        };
        let (_, advice) = warning.split_once("set election_min_ms = ").unwrap();
        let advised_ms: u64 = advice.split(' ').next().unwrap().parse().unwrap();
        assert!(advised_ms / 4 > trip_ms, "{warning}");
    });
}
