//! Finalising an upgrade, and what waits for it.

use super::*;
use crate::access::AccessChange;
use crate::features::Feature;
use crate::release::Release;

const V0_20: Release = Release([0, 20, 0]);
const FINALIZE: Command = Command::Finalize { release: V0_20 };

fn world_of(versions: &[&str]) -> World {
    let mut world = World::new(0);
    for (number, version) in (1..).zip(versions) {
        world.done(member(number, version));
    }
    world
}

fn create_fair(topic: &str) -> Command {
    let mut command = create(topic, 1, None);
    if let Command::CreateTopic { settings, .. } = &mut command {
        settings.fair = true;
    }
    command
}

#[test]
fn one_old_member_holds_the_finalisation_back() {
    let mut world = world_of(&["0.20.0", "0.19.0"]);

    let refusal = format!("{}", world.refused(&FINALIZE));

    assert!(refusal.contains("held back by n2 (0.19.0)"), "{refusal}");
}

#[test]
fn a_dead_member_holds_the_finalisation_back() {
    let mut world = world_of(&["0.20.0", "0.20.0"]);
    world.done(mark_dead(&world.state, 2));

    let refusal = format!("{}", world.refused(&FINALIZE));

    assert!(refusal.contains("held back by n2 (dead)"), "{refusal}");
}

#[test]
fn an_older_node_registers_until_the_finalisation() {
    let mut world = world_of(&["0.20.0"]);
    let mut undecided = World {
        state: world.state.clone(),
    };
    world.done(FINALIZE);

    undecided.done(member(2, "0.19.0"));
    world.refused(&member(2, "0.19.9"));
    world.done(member(2, "0.20.0"));
}

#[test]
fn a_late_finalisation_of_an_earlier_release_changes_nothing() {
    let mut world = world_of(&["0.21.0"]);
    let release = Release([0, 21, 0]);

    world.done(Command::Finalize { release });
    world.done(FINALIZE);

    assert_eq!(world.state.oldest_allowed_release(), release);
}

#[test]
fn a_feature_waits_for_the_finalisation() {
    let mut world = world_of(&["0.20.0"]);
    assert!(!world.state.all_members_support(Feature::Schedules));

    world.done(FINALIZE);
    assert!(world.state.all_members_support(Feature::Schedules));
}

#[test]
fn a_new_setting_needs_its_release_finalised_and_a_default_does_not() {
    let state = world_of(&["0.20.0"]).state;
    let wrapped = Command::WithinQuota {
        user: "ann".into(),
        at_ms: 0,
        change: create_fair("a").into(),
    };

    let needed = Some(Feature::FairKeys.since());
    assert_eq!(state.finalization_needed_for(&wrapped), needed);
    assert_eq!(state.finalization_needed_for(&create("a", 1, None)), None);
}

#[test]
fn only_a_change_that_names_a_read_grant_needs_its_release() {
    let state = world_of(&["0.22.0"]).state;

    for (grant, needed) in [("read:a", Some(Release([0, 22, 0]))), ("consume:a", None)] {
        let grants = || [grant.parse().unwrap()].into();
        for change in [
            AccessChange::Add {
                hash: None,
                grants: grants(),
            },
            AccessChange::Grants {
                revoke: None,
                grant: grants(),
            },
            AccessChange::Grants {
                revoke: Some(grants()),
                grant: [].into(),
            },
        ] {
            let command = Command::ChangeAccess {
                user: "ann".into(),
                change,
                at_ms: 0,
            };
            assert_eq!(state.finalization_needed_for(&command), needed);
        }
    }
}

#[test]
fn a_request_that_would_be_refused_is_found_out_before_the_finalisation() {
    let mut world = world_of(&["0.20.0"]);
    world.topic("taken", 1, None);
    let attempt = |topic| world.state.try_request(&[create_fair(topic)]);

    assert_eq!(attempt("taken"), Err(Refusal::TopicExists));
    assert_eq!(attempt("free"), Ok(()));
}
