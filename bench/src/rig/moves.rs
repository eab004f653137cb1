//! Ordering moves and waiting for them, as any client can.
//!
//! Invariants: what is told of a move is what its target says; a move that does not end is an error
//! that says where it stands; what is refused for a moment, because an old copy is still being
//! reclaimed, is ordered again.

use crate::error::{RigError, call};
use crate::servers::Servers;
use crate::stop::Stop;
use narad_core::ids::PartitionIndex;
use narad_launch::http;
use narad_wire::client::{MemberView, MoveView};
use narad_wire::error::ErrorCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Between two looks. Each asks every node, which costs them what the moves should get.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The same for a single move, which its target times and whose freeze a look may disturb.
const LOOK_AT_ONE_EVERY: Duration = Duration::from_millis(100);
/// Moves that have not ended by then never will.
const MOVED_WITHIN: Duration = Duration::from_secs(300);
/// A single move may also take this many times as long as its bytes need at B.
const PATIENCE: f64 = 40.0;
/// What B is at least where no throttle sets it.
const SLOWEST_BYTES_PER_S: u64 = 32_000_000;
/// How long the old copies of moves before may still lie at the targets.
const RECLAIMED_WITHIN: Duration = Duration::from_secs(60);
/// The metric that counts them.
const HELD_COPIES: &str = "narad_held_copies";

/// Which node a partition moves to. A target that leads saves the freeze a round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Route {
    /// The node after its owner.
    Next,
    /// The next one that does not lead.
    Follower,
    /// The one that leads.
    Leader,
}

/// Moves that were ordered together, and have all flipped.
pub(crate) struct Moved {
    pub(crate) moves: Vec<MoveView>,
    /// From the first order until the last end was seen.
    pub(crate) seconds: f64,
    /// Orders that had to wait until an old copy was reclaimed; the clock ran meanwhile.
    pub(crate) waited: usize,
}

/// Fails unless a finished move has a new owner.
pub(crate) fn check_flipped(finished: &MoveView) -> Result<(), RigError> {
    match finished.outcome.as_str() {
        "flipped" => Ok(()),
        outcome => Err(RigError::Failed(format!(
            "the move of {}/{} ended as {outcome:?}: {}",
            finished.topic, finished.partition, finished.last_error
        ))),
    }
}

/// A cluster and what is needed to move its partitions.
pub(crate) struct Mover {
    pub(crate) servers: Rc<Servers>,
    pub(crate) stop: Stop,
    /// The members that are alive.
    pub(crate) nodes: Vec<MemberView>,
}

impl Mover {
    /// Of a cluster that is up.
    pub(crate) async fn new(addresses: &[String], stop: &Stop) -> Result<Self, RigError> {
        Self::of(Servers::new(addresses), stop).await
    }

    /// Of the cluster behind these clients.
    pub(crate) async fn of(servers: Servers, stop: &Stop) -> Result<Self, RigError> {
        let servers = Rc::new(servers);
        let stop = stop.clone();
        let mut nodes = call("looking at the members", servers.next().members().await)?.members;
        nodes.retain(|member| member.status == "alive");
        if nodes.len() < 2 {
            let why = "a move needs two living nodes, and the cluster has fewer; add a node";
            return Err(RigError::Failed(why.into()));
        }
        Ok(Self {
            servers,
            stop,
            nodes,
        })
    }

    /// The limit on copies, in bytes/s (0: none) and whether it adapts; `Some` sets it first.
    pub(crate) async fn throttle(&self, set: Option<(u64, bool)>) -> Result<(u64, bool), RigError> {
        call(
            "calling the throttle",
            self.servers.next().copy_limit(set).await,
        )
    }

    /// Lifts the throttle of a benchmark's own cluster, and pauses the controller, whose own moves
    /// would share B with those that are measured.
    pub(crate) async fn take_over(&self) -> Result<(), RigError> {
        let paused = self.servers.next().pause_rebalance(Some(true)).await;
        call("calling the controller", paused)?;
        self.throttle(Some((0, false))).await.map(drop)
    }

    /// Who owns the first partition of a topic, and how many records the topic shows.
    pub(crate) async fn owner(&self, topic: &str) -> Result<(String, Option<u64>), RigError> {
        let view = self.servers.next().describe_topic(topic).await;
        let view = call("looking at the topic", view)?;
        let partition = &view.partitions[0];
        let hwm = view
            .partitions
            .iter()
            .map(|partition| partition.known.then_some(partition.hwm))
            .sum();
        Ok((partition.owner.clone(), hwm))
    }

    /// Bytes that the only partition of a topic has on its disk; 0 when its owner does not say.
    pub(crate) async fn log_bytes(&self, topic: &str) -> Result<u64, RigError> {
        let view = self.servers.next().describe_topic(topic).await;
        Ok(call("looking at the topic", view)?.partitions[0].bytes)
    }

    /// Where clients should call to reach a node first.
    pub(crate) fn addr(&self, node: &str) -> Option<&str> {
        let found = self.nodes.iter().find(|member| member.id == node);
        found.map(|member| member.addr.as_str())
    }

    /// Calls go to this node first, as those of a client that knows the owner do.
    pub(crate) fn prefer(&self, node: &str) {
        self.servers.prefer(self.addr(node));
    }

    /// Calls go to the owner of the topic's first partition. Returns that node.
    pub(crate) async fn prefer_owner(&self, topic: &str) -> Result<String, RigError> {
        let (owner, _) = self.owner(topic).await?;
        self.prefer(&owner);
        Ok(owner)
    }

    /// The node that a route leads to from an owner; `None` when it leads to the owner itself.
    fn target(&self, owner: &str, route: Route, leader: &str) -> Option<&str> {
        let at = self.nodes.iter().position(|member| member.id == owner);
        let after = self.nodes.iter().cycle().skip(at.map_or(0, |at| at + 1));
        let ids = after
            .take(self.nodes.len())
            .map(|member| member.id.as_str());
        ids.filter(|id| *id != owner).find(|id| match route {
            Route::Next => true,
            Route::Follower => *id != leader,
            Route::Leader => *id == leader,
        })
    }

    /// The address of a node that takes no part in a topic's next move on this route.
    pub(crate) async fn bystander(&self, topic: &str, route: Route) -> Result<String, RigError> {
        let (owner, _) = self.owner(topic).await?;
        let members = self.servers.next().members().await;
        let leader = call("looking at the members", members)?.leader;
        let target = self.target(&owner, route, &leader);

        let mut others = self.nodes.iter().filter(|node| node.id != owner);
        let found = others.find(|node| Some(node.id.as_str()) != target);
        let why = "no third node is alive; --keep leaves the nodes' logs";
        found
            .map(|node| node.addr.clone())
            .ok_or_else(|| RigError::Failed(why.into()))
    }

    /// Returns the move's id, when the order that counted was sent, and whether others were refused
    /// before it.
    async fn order(
        &self,
        topic: &str,
        partition: u32,
        target: &str,
    ) -> Result<(u64, Instant, bool), RigError> {
        let began = Instant::now();
        let mut was_refused = false;
        loop {
            let client = self.servers.next();
            let sent = Instant::now();
            match client
                .move_to(topic, PartitionIndex(partition), target)
                .await
            {
                Err(error)
                    if error.code() == Some(ErrorCode::Refused)
                        && began.elapsed() < RECLAIMED_WITHIN =>
                {
                    was_refused = true;
                    self.stop.check()?;
                    glommio::timer::sleep(LOOK_EVERY).await;
                }
                id => return Ok((call("ordering a move", id)?, sent, was_refused)),
            }
        }
    }

    /// Waits until these moves have ended, in whatever way.
    async fn ended(
        &self,
        ids: &[u64],
        within: Duration,
        look_every: Duration,
    ) -> Result<Vec<MoveView>, RigError> {
        let began = Instant::now();
        loop {
            let mut view = call("looking at the moves", self.servers.next().moves().await)?;
            view.finished
                .retain(|finished| ids.contains(&finished.move_id));
            let has_ended = |id: &u64| view.finished.iter().any(|finished| finished.move_id == *id);
            let Some(id) = ids.iter().find(|id| !has_ended(id)) else {
                return Ok(view.finished);
            };

            self.stop.check()?;
            if began.elapsed() > within {
                let running = view
                    .moves
                    .into_iter()
                    .find(|running| running.move_id == *id);
                let after_s = within.as_secs();
                let Some(running) = running else {
                    return Err(RigError::Failed(format!(
                        "no node has told of move {id} for {after_s} s; see narad cluster members"
                    )));
                };
                return Err(RigError::Failed(format!(
                    "move {id} from {} to {} is still in phase '{}' after {after_s} s ({}); see the target's log",
                    running.source, running.target, running.phase, running.last_error
                )));
            }
            glommio::timer::sleep(look_every).await;
        }
    }

    /// Moves the first partition of a topic and waits until that is over; `bytes` at `bandwidth`
    /// (0: unthrottled) say how long it may take. Also says when the order was answered.
    pub(crate) async fn once(
        &self,
        topic: &str,
        route: Route,
        bytes: u64,
        bandwidth: u64,
    ) -> Result<(Instant, MoveView), RigError> {
        let target = async || {
            let (owner, _) = self.owner(topic).await?;
            let members = call(
                "looking at the members",
                self.servers.next().members().await,
            )?;
            Ok::<_, RigError>(self.target(&owner, route, &members.leader))
        };

        // A partition has to leave the leader before it can move there.
        if route == Route::Leader && target().await?.is_none() {
            Box::pin(self.once(topic, Route::Next, bytes, bandwidth)).await?;
        }
        let Some(target) = target().await? else {
            let why = "the leader has changed or is gone; --keep leaves the nodes' logs";
            return Err(RigError::Failed(why.into()));
        };

        let (id, ..) = self.order(topic, 0, target).await?;
        let speed = Some(bandwidth)
            .filter(|set| *set > 0)
            .unwrap_or(SLOWEST_BYTES_PER_S);
        let within = MOVED_WITHIN + Duration::from_secs_f64(PATIENCE * bytes as f64 / speed as f64);

        let answered = Instant::now();
        let mut ended = self.ended(&[id], within, LOOK_AT_ONE_EVERY).await?;
        Ok((answered, ended.remove(0)))
    }

    /// Moves the first partition of a topic to this node, which has to succeed `within` a time.
    pub(crate) async fn to(
        &self,
        topic: &str,
        target: &str,
        within: Duration,
    ) -> Result<MoveView, RigError> {
        let (id, ..) = self.order(topic, 0, target).await?;
        let moved = self
            .ended(&[id], within, LOOK_AT_ONE_EVERY)
            .await?
            .remove(0);
        check_flipped(&moved)?;
        Ok(moved)
    }

    /// Moves each partition of a topic to the node after its owner, all at once.
    pub(crate) async fn all(&self, topic: &str) -> Result<Moved, RigError> {
        let view = self.servers.next().describe_topic(topic).await;
        let mut ids = Vec::new();
        let mut began = None;
        let mut waited = 0;
        for partition in call("looking at the topic", view)?.partitions {
            let target = self.target(&partition.owner, Route::Next, "");
            let target = target.expect("there are two nodes");
            let (id, sent, was_refused) = self.order(topic, partition.index, target).await?;
            ids.push(id);
            began.get_or_insert(sent);
            waited += usize::from(was_refused);
        }
        let moves = self.ended(&ids, MOVED_WITHIN, LOOK_EVERY).await?;
        moves.iter().try_for_each(check_flipped)?;
        let seconds = began.map_or(0.0, |began| began.elapsed().as_secs_f64());
        Ok(Moved {
            moves,
            seconds,
            waited,
        })
    }

    /// Waits until no old copy of moves before is left at any node: their removal costs others
    /// something, and a move back has to wait for it. A node that does not tell is not waited for.
    pub(crate) async fn reclaimed(&self) {
        let until = Instant::now() + RECLAIMED_WITHIN;
        for node in &self.nodes {
            while Instant::now() < until {
                let addr = node.http_addr.clone();
                let ask = move || http::request(&addr, None, "GET /metrics", "", "");
                let answer = glommio::executor().spawn_blocking(ask).await;
                if !answer.is_ok_and(|(_, metrics)| http::metric(&metrics, HELD_COPIES) > Some(0)) {
                    break;
                }
                glommio::timer::sleep(LOOK_EVERY).await;
            }
        }
    }
}
