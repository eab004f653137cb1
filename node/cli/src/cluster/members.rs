//! Formats the output of `narad cluster members`.

use super::load::format_member_loads;
use super::upgrades::{describe_manual_nodes, describe_way_back};
use crate::terminal::output::{escape_bytes, render_table, table_with_headers, wrap_text};
use narad_core::health::Health;
use narad_core::plural::count_with_noun;
use narad_core::release::Release;
use narad_text::units;
use narad_wire::client::{MemberView, MembersView};
use std::collections::BTreeMap;

const NO_LEADER: &str =
    "no leader: nothing can be moved, created or deleted until a majority of the voters is back";
const NOT_CONFIRMED: &str =
    "not confirmed: this is one node's view. If it is cut off, the others may still have a leader";

/// Formats a value that nodes report only to the leader; `-` if it has not been reported yet.
fn format_reported(value: Option<u64>, format: fn(u64) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), format)
}

/// Formats the table of members, with the notes about them and the leader below it.
pub(super) fn format_members(view: &MembersView) -> String {
    let mut notes = Vec::from_iter(view.members.iter().flat_map(notes_about));
    notes.extend(disk_warnings(view));
    notes.extend(describe_way_back(view));
    notes.extend(describe_manual_nodes(view));
    notes.extend(outage_summary(&view.members));

    if view.has_leader() {
        notes.push(format!(
            "leader {}, term {}, applied {}",
            view.leader, view.term, view.applied
        ));
    } else if view.is_leader_untrusted() {
        notes.push(format!(
            "{} was the leader, and may still be; the node that was asked cannot connect to it",
            view.leader
        ));
    } else {
        notes.push(NO_LEADER.into());
    }
    if view.local {
        notes.push(NOT_CONFIRMED.into());
    }

    let table = format_table(view);
    let loads = format_member_loads(&view.members);
    let lines = Vec::from_iter(notes.iter().map(|note| wrap_text(note)));
    format!("{table}\n{loads}\n{}", lines.join("\n"))
}

fn format_table(view: &MembersView) -> String {
    let heads = [
        "node", "status", "role", ">owned", ">in/out", ">WAL", ">used", ">free", ">sh", "version",
        "address",
    ];
    let mut rows = table_with_headers(&heads);

    for member in &view.members {
        let mut status = format_status(member);
        if member.certificate_problem.is_some() {
            status += ", untrusted";
        }
        let role = match member.role.as_str() {
            "leader" if !view.has_leader() => "voter",
            role => role,
        };

        // A node that could not query its disk reports 0 for both.
        let (used_bytes, free_bytes) = match (member.disk_used_bytes, member.disk_free_bytes) {
            (Some(0), Some(0)) => (None, None),
            reported => reported,
        };
        rows.add_row(vec![
            member.id.clone(),
            status,
            role.to_owned(),
            member.owned.to_string(),
            format!("{}/{}", member.inbound, member.outbound),
            format_reported(member.undispatched, units::format_count),
            format_reported(used_bytes, units::format_size),
            format_reported(free_bytes, units::format_size),
            member.shards.to_string(),
            member.version.clone(),
            member.addr.clone(),
        ]);
    }

    render_table(&rows)
}

fn format_status(member: &MemberView) -> String {
    let health = Health::from_name(&member.health);
    let name = health.name();
    let activity = if member.draining { "draining" } else { "alive" };

    if health == Health::Well {
        activity.into()
    } else if health.is_up() {
        format!("{activity}, {name}")
    } else if member.draining {
        format!("{name}, draining")
    } else {
        name.into()
    }
}

/// Counts the nodes that are alive, unless all are well.
fn outage_summary(members: &[MemberView]) -> Option<String> {
    let mut well_count = 0;
    let mut sick_count = 0;
    for member in members {
        match Health::from_name(&member.health) {
            Health::Well => well_count += 1,
            health if health.is_up() => sick_count += 1,
            _ => {}
        }
    }
    if well_count == members.len() {
        return None;
    }

    let nodes = count_with_noun(members.len(), "node", "nodes");
    let alive = format!("{} of {nodes} alive", well_count + sick_count);
    Some(match sick_count {
        0 => alive,
        _ => format!("{alive}, {sick_count} sick"),
    })
}

/// A note for each warning about disks, with the members that it is about.
fn disk_warnings(view: &MembersView) -> impl Iterator<Item = String> {
    let mut warned = BTreeMap::<&str, Vec<&str>>::new();
    for member in &view.members {
        if let Some(warning) = &member.disk_warning {
            warned.entry(warning).or_default().push(&member.id);
        }
    }
    warned.into_iter().map(|(warning, ids)| {
        let warning = escape_bytes(warning.as_bytes());
        format!("warning for {}: {warning}", ids.join(", "))
    })
}

/// The notes about a member that are printed below the table.
fn notes_about(member: &MemberView) -> Vec<String> {
    let id = &member.id;
    let mut notes = Vec::new();

    if let Some(why) = &member.certificate_problem {
        let why = escape_bytes(why.as_bytes());
        notes.push(format!("new TLS connections to {id} fail: {why}"));
    }
    if !member.held.is_empty() {
        notes.push(format!("{id} cannot leave yet: {}", member.held));
    }
    for peer in &member.suspects {
        let reason = escape_bytes(peer.reason.as_bytes());
        notes.push(format!("{id} routes around {}: {reason}", peer.node));
    }

    if member.disk_hung {
        notes.push(format!(
            "{id} refuses records and gets no partitions, because its disk hangs; it recovers when \
             the disk does"
        ));
    }
    if member.is_disk_full() {
        notes.push(format!(
            "{id} refuses records that need new space, because its disk is full; free some, for \
             example with narad topic alter TOPIC --delete-acked"
        ));
    }
    if member.failed_partitions > 0 {
        notes.push(format!(
            "{id} cannot serve {} of its partitions; its /readyz and its log name them",
            member.failed_partitions
        ));
    }

    if Release::of_version(&member.version).is_too_old() {
        let step = Release::upgrade_step();
        notes.push(format!(
            "{id} has last registered with a release that is too old; {step}"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::suspicion::Suspicion;
    use narad_wire::build_view;
    use narad_wire::client::{MemberView, MembersView};
    use narad_wire::view::Unreached;

    fn members(view: &MembersView) -> String {
        judged_and_formatted(view.clone())
    }

    fn judged_and_formatted(mut view: MembersView) -> String {
        view.judge_health();
        format_members(&view)
    }

    #[test]
    fn members_show_drain_and_what_holds() {
        let view = build_view!(MembersView {
            members: vec![build_view!(MemberView {
                id: "n1".into(),
                status: "alive".into(),
                draining: true,
                role: "voter".into(),
                held: format!("is needed as a voter{}", ", and so on".repeat(20)),
                addr: "127.0.0.1:7420".into(),
            })],
        });

        let text = members(&view);
        assert!(
            text.contains("draining") && text.contains("as a voter"),
            "{text}"
        );
        assert!(text.contains("no leader"), "{text}");
        assert!(!text.contains("not confirmed"), "{text}");

        let local = members(&build_view!(MembersView {
            local: true,
            ..view.clone()
        }));
        assert!(local.contains("not confirmed"), "{local}");
        assert!(
            text.lines().all(|line| line.chars().count() <= 100),
            "{text}"
        );
    }

    #[test]
    fn what_nobody_has_told_is_no_number() {
        let mut view = build_view!(MembersView {
            members: vec![build_view!(MemberView {
                id: "n1".into(),
                status: "dead".into(),
            })],
        });
        let text = members(&view);
        assert!(!text.contains("0 B"), "{text}");
        let json = serde_json::to_value(&view).expect("a view is JSON");
        assert!(json["members"][0]["disk_free_bytes"].is_null(), "{json}");
        view.members[0].disk_free_bytes = Some(0);
        assert!(members(&view).contains("0 B"));
    }

    #[test]
    fn a_member_fits_one_line_of_100_columns() {
        let view = build_view!(MembersView {
            members: vec![build_view!(MemberView {
                id: "n12".into(),
                status: "alive".into(),
                draining: true,
                role: "learner".into(),
                owned: 1_234,
                inbound: 4,
                outbound: 12,
                undispatched: Some(12_345),
                disk_used_bytes: Some(900 << 30),
                disk_free_bytes: Some(123 << 30),
                shards: 15,
                version: "0.10.12".into(),
                addr: "192.168.17.12:7420".into(),
            })],
            leader: "n1".into(),
        });

        let text = members(&view);
        let row = text.lines().nth(1).expect("a row");
        for part in [
            "n12",
            "4/12",
            "900 GiB",
            "123 GiB",
            "0.10.12",
            "192.168.17.12:7420",
        ] {
            assert!(row.contains(part), "{part} is not in one line:\n{text}");
        }
        assert!(
            text.lines().all(|line| line.chars().count() <= 100),
            "{text}"
        );
    }

    /// Three voters, of which n2 leads. In each report, the first node suspects the second.
    fn three(reports: &[(usize, usize, Suspicion)]) -> MembersView {
        let member = |(id, role): (&str, &str)| {
            build_view!(MemberView {
                id: id.into(),
                status: "alive".into(),
                role: role.into(),
            })
        };
        let roles = [("n1", "voter"), ("n2", "leader"), ("n3", "voter")];
        let mut view = build_view!(MembersView {
            members: roles.map(member).into(),
            leader: "n2".into(),
        });

        for (observer, suspect, cause) in reports {
            view.members[observer - 1].suspects.push(Unreached {
                node: format!("n{suspect}"),
                reason: cause.reason().into(),
            });
        }
        view
    }

    fn assert_shows(view: &MembersView, parts: &[&str]) {
        let text = judged_and_formatted(view.clone());
        let words = Vec::from_iter(text.split_whitespace()).join(" ");

        for part in parts {
            assert!(words.contains(part), "{part} is not in:\n{text}");
        }
    }

    #[test]
    fn a_follower_that_is_left_alone_shows_its_peers_as_unreachable_and_no_leader() {
        let mut view = three(&[(1, 2, Suspicion::Unreachable), (1, 3, Suspicion::Silent)]);
        view.local = true;

        assert_shows(
            &view,
            &[
                "n1 alive voter",
                "n2 unreachable voter",
                "n3 unreachable voter",
            ],
        );
        assert_shows(&view, &["1 of 3 nodes alive", "no leader:"]);
    }

    #[test]
    fn a_leader_with_an_expired_certificate_is_not_said_to_be_gone() {
        let mut view = three(&[]);
        view.local = true;
        view.members[1].certificate_problem = Some("its certificate has expired".into());

        assert_shows(&view, &["n2 alive, untrusted", "n2 was the leader"]);
        assert!(!judged_and_formatted(view).contains("no leader"));
    }

    #[test]
    fn a_node_that_is_cut_off_does_not_make_its_peers_look_sick() {
        let cuts = [(1, 3), (2, 3), (3, 1), (3, 2)];
        let view = three(&cuts.map(|(from, to)| (from, to, Suspicion::Silent)));

        assert_shows(
            &view,
            &["n1 alive voter", "n2 alive leader", "n3 unreachable"],
        );
        assert_shows(&view, &["2 of 3 nodes alive", "n3 routes around n1"]);
    }

    #[test]
    fn a_node_with_a_bad_disk_is_alive_but_sick() {
        let mut view = three(&[(2, 3, Suspicion::DiskStalled)]);
        assert_shows(&view, &["n3 alive, suspect", "3 of 3 nodes alive, 1 sick"]);

        view.members[0].failed_partitions = 1;
        view.members[2].disk_hung = true;
        assert_shows(&view, &["n1 alive, degraded", "n3 alive, hung", "2 sick"]);

        view.members[2].status = "dead".into();
        assert_shows(&view, &["n3 dead voter", "2 of 3 nodes alive, 1 sick"]);
    }
}
