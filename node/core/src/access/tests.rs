//! Grants, and what ends a login.

use super::*;
use Operation::{ChangeTopic, Consume, Look, ManageUsers, Order, Produce};

fn change(state: &mut MetaState, change: AccessChange) -> bool {
    let command = Command::ChangeAccess {
        user: "u".into(),
        change,
        at_ms: 0,
    };
    matches!(
        state.apply(RaftIndex(state.applied.0 + 1), &command),
        crate::meta::Reply::Done { .. }
    )
}

fn add(grant: &str) -> AccessChange {
    AccessChange::Add {
        hash: Some(Secret("hidden".into())),
        grants: [grant.parse().unwrap()].into(),
    }
}

fn login() -> Principal {
    Principal::User {
        name: "u".into(),
        secret: Some(RaftIndex(1)),
    }
}

#[test]
fn a_grant_covers_its_action_and_pattern_only() {
    for (grant, operation, name, allowed) in [
        ("produce:a.*", Produce, "a.b", true),
        ("produce:a.*", Produce, "ab", false),
        ("produce:a", Produce, "a.b", false),
        ("produce:*", Consume, "a", false),
        ("read:a", Operation::Read, "a", true),
        ("read:a", Consume, "a", false),
        ("consume:a", Operation::Read, "a", true),
        ("produce:a", Operation::Read, "a", false),
        ("create:*", ChangeTopic, "a", false),
        ("admin:a*", ChangeTopic, "a", true),
        ("admin:a*", Order, "a", false),
        ("admin:a*", ManageUsers, "a", false),
        ("admin", Order, "", true),
        ("admin", Operation::Peer, "", false),
    ] {
        let mut state = MetaState::default();
        assert!(change(&mut state, add(grant)));
        assert_eq!(
            state.authorize(&login(), operation, name).is_ok(),
            allowed,
            "{grant} {operation:?} {name}"
        );
    }

    for wrong in [
        "produce",
        "produce:",
        "produce:**",
        "produce:*a",
        "write:a",
        "produce:a b",
    ] {
        assert!(wrong.parse::<Grant>().is_err(), "{wrong}");
    }
}

#[test]
fn a_login_ends_with_its_secret_and_does_not_pass_to_a_namesake() {
    for changes in [
        &[AccessChange::Secret { hash: None }][..],
        &[AccessChange::Delete, add("admin")],
    ] {
        let mut state = MetaState::default();
        assert!(change(&mut state, add("admin")) && !change(&mut state, add("admin")));
        assert!(!alloc::format!("{state:?}").contains("hidden"));
        assert_eq!(state.authorize(&login(), Look, ""), Ok(()));
        assert!(changes.iter().all(|next| change(&mut state, next.clone())));
        assert_eq!(
            state.authorize(&login(), Look, ""),
            Err(AccessDenial::LoginEnded)
        );
    }
}

#[test]
fn a_removed_node_can_only_hand_over() {
    let mut state = MetaState::default();
    let id = NodeId("n".into());
    state.removed.insert(id.clone(), RaftIndex(1));
    let allowed = [
        Produce,
        super::Operation::Cancel,
        Consume,
        Order,
        ManageUsers,
    ]
    .map(|operation| {
        state
            .authorize(&Principal::Node(id.clone()), operation, "t")
            .is_ok()
    });
    assert_eq!(allowed, [true, false, false, false, false]);
}
