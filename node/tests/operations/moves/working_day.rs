//! An operator's working day on five machines: two join, two are drained at once, the leader is
//! killed, one drain is cancelled, and one machine is cut off for a while.

use crate::support::{Cluster, quick, rebalancing, wait_for};
use crate::{json, numbered, producing, run, text, wait_consumed, words};
use narad_launch::network::{Link, Network, Shape};

const MACHINES: usize = 5;
const PARTITIONS: usize = 12;
/// Produced in each part of the day.
const RECORDS: usize = 3_000;
/// Every node comes back. On a busy machine, an earlier promotion could hide acknowledged records.
const NO_PROMOTION: &str = "--force-promote-after-ms=600000";

#[test]
fn a_working_day_on_five_nodes_ends_as_planned_and_loses_nothing_over_a_link() {
    narad_launch::skip_without!(Devices);
    let network = Network::new(MACHINES, Shape::default());
    let mut cluster = rebalancing(quick::no_nodes("working-day"));
    cluster.network = Some(network.clone());
    cluster.try_add_founders("n", 3, &[NO_PROMOTION]).unwrap();

    let mut day = Day::begin(cluster);
    day.produce_during("founded", |_| {});
    day.produce_during("joining", Day::join_two);
    day.wait_at_rest();

    let leader = day.cluster.leader();
    let mut others = day.cluster.ids();
    others.retain(|id| *id != leader);
    let [stays, leaves, cut_off, _]: [String; 4] = others.try_into().unwrap();

    day.drain_slowly([&stays, &leaves]);
    day.kill_leader(&leader);
    day.run(&format!("cluster decommission {stays} --cancel"));

    day.cluster.node(&leader).start_ready();
    day.wait_status(&leader, "alive");
    day.run("cluster throttle unlimited");
    day.produce_during("restarted", |_| {});

    // The clients' host comes after the machines, and loses its link too.
    let host = day.cluster.ids().iter().position(|id| *id == cut_off);
    network.set_both(host.unwrap(), 0..=MACHINES, Link::Cut);
    day.wait_status(&cut_off, "dead");
    day.run("cluster members");
    day.produce_during("cut-off", |_| {});

    network.heal();
    day.wait_status(&cut_off, "alive");
    day.finish_drain(&leaves);
    day.wait_at_rest();
    day.run("cluster moves --history");

    let view = json(&day.servers, &words("cluster members"));
    let members = view["members"].as_array().unwrap();
    let owned = Vec::from_iter(members.iter().map(|member| member["owned"].as_u64()));
    assert_eq!(owned, [Some(3); 4], "{view}");
    wait_consumed(&day.servers, "orders", &day.acknowledged);
}

struct Day {
    cluster: Cluster,
    /// The founders' addresses, which the operator uses all day.
    servers: String,
    acknowledged: Vec<String>,
}

impl Day {
    /// Starts the founders, with partitions so large that a throttled copy outlasts an election.
    fn begin(mut cluster: Cluster) -> Self {
        cluster.start_ready();
        let day = Self {
            servers: cluster.addrs().join(","),
            cluster,
            acknowledged: Vec::new(),
        };
        for id in day.cluster.ids() {
            day.wait_status(&id, "alive");
        }

        day.run(&format!("topic create orders --partitions {PARTITIONS}"));
        for partition in 0..PARTITIONS {
            day.run(&format!(
                "produce orders --partition {partition} --count 8000 --size 1KiB"
            ));
        }
        day
    }

    /// Runs a command that must succeed. A failed test shows all that the operator has seen.
    #[track_caller]
    fn run(&self, command: &str) {
        println!("$ narad {command}\n{}", run(&self.servers, command));
    }

    /// Produces records that are named after a part of the day. All must be acknowledged.
    fn produce_during(&mut self, part: &str, work: impl FnOnce(&mut Self)) {
        let lines = numbered(part, RECORDS);
        let args = words("produce orders --rate 200KiB/s");
        let producer = producing(&self.servers, &args, &lines);
        work(self);

        let output = producer.wait_with_output().unwrap();
        assert!(output.status.success(), "{part}: {}", text(&output));
        self.acknowledged.extend(lines);
    }

    fn join_two(&mut self) {
        let founders = self.cluster.addrs();
        for (id, seeds) in [("n4", &founders[..2]), ("n5", &founders[1..])] {
            let join = format!("--join={}", seeds.join(","));
            self.cluster.add(id, &[&join, NO_PROMOTION]);
            self.cluster.node(id).start();
        }

        self.wait_status("n4", "alive");
        self.wait_status("n5", "alive");
        self.run("cluster plan");

        // Otherwise the cluster could seem to be at rest before its first move.
        for id in ["n4", "n5"] {
            wait_for(&format!("{id} owns a partition"), || {
                (self.member(id)?["owned"].as_u64()? > 0).then_some(())
            });
        }
    }

    fn drain_slowly(&self, ids: [&str; 2]) {
        self.run("cluster throttle 400KiB/s");
        for id in ids {
            self.run(&format!("cluster decommission {id}"));
        }

        let outbound = |id: &str| self.member(id)?["outbound"].as_u64();
        wait_for("a drain has begun", || {
            ids.into_iter().find(|id| outbound(id) > Some(0))
        });
        self.run("cluster moves");
    }

    fn kill_leader(&mut self, leader: &str) {
        self.cluster.node(leader).kill();
        wait_for("another leader", || {
            (self.cluster.leader() != leader).then_some(())
        });
        self.run("cluster members");
    }

    fn finish_drain(&mut self, id: &str) {
        self.run(&format!("cluster decommission {id} --wait"));
        wait_for(&format!("{id} is out"), || {
            let view = self.cluster.nodes[0].get("/v1/cluster/members")?;
            let members = view["members"].as_array()?;
            members
                .iter()
                .all(|member| member["id"] != id)
                .then_some(())
        });

        let status = self.cluster.node(id).wait_end();
        assert!(status.success(), "{id} did not stop cleanly: {status}");
    }

    /// A member as n1 shows it. n1 is the leader or the node that stays, so it is never cut off.
    fn member(&self, id: &str) -> Option<serde_json::Value> {
        self.cluster.nodes[0].member(id)
    }

    #[track_caller]
    fn wait_status(&self, id: &str, status: &str) {
        wait_for(&format!("{id} is {status}"), || {
            (self.member(id)?["status"] == status).then_some(())
        });
    }

    fn wait_at_rest(&self) {
        self.run("cluster moves --wait --for-seconds 120");
        self.run("cluster members");
    }
}
