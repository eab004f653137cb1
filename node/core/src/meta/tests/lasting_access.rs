//! The changes of a user that a node refuses, because access would outlive its revocation.

use super::*;
use crate::access::{AccessChange, CopyRoute, LastingAccess, Operation, Principal, Secret};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

fn add(has_secret: bool) -> AccessChange {
    AccessChange::Add {
        hash: has_secret.then(Secret::default),
        grants: ["consume:*".parse().unwrap()].into(),
    }
}

fn change_ann(world: &mut World, change: AccessChange) {
    world.done(Command::ChangeAccess {
        user: "ann".into(),
        change,
        at_ms: 0,
    });
}

/// A cluster with these topics, and the user ann, who may consume all.
fn world_with(topics: &[&str], has_secret: bool) -> World {
    let mut world = World::new(0);
    world.done(member(1, "0.20.0"));
    for topic in topics {
        world.topic(topic, 1, None);
    }
    change_ann(&mut world, add(has_secret));
    world
}

fn edit(world: &mut World, topic: &str, change: impl FnOnce(&mut Topic)) {
    let id = *world.state.names.get(topic).unwrap();
    world.state.change_topic(id, change);
}

fn start_move_task(world: &mut World, user: &str) {
    let task = Redrive {
        id: [1, 2],
        user: Some(user.into()),
        to: Some(name("mine")),
        records_per_s: None,
        started: WallMs(1),
        wanted: 1,
        ends: Vec::new(),
        moved: 0,
        status: RedriveStatus::Running,
        report: None,
    };
    let queue = SqsQueueMetadata {
        redrives: [task].into(),
        ..SqsQueueMetadata::default()
    };
    edit(world, "a", |topic| topic.queue = Some(queue.into()));
}

/// How records would still reach the topic `mine`, if ann could consume only that.
fn routes_into_mine(world: &World) -> Vec<CopyRoute> {
    let change = AccessChange::Grants {
        revoke: None,
        grant: ["consume:mine".parse().unwrap()].into(),
    };
    match world.state.check_user_change("ann", &change) {
        Ok(()) => Vec::new(),
        Err(LastingAccess::Copies(copies)) => copies.iter().map(|copy| copy.route).collect(),
        Err(other) => panic!("{other:?}"),
    }
}

#[test]
fn a_user_who_was_added_again_by_an_older_release_keeps_working() {
    let mut world = world_with(&[], false);
    change_ann(&mut world, AccessChange::Retire);
    change_ann(&mut world, add(false));
    let certificate = Principal::User {
        name: "ann".into(),
        secret: None,
    };

    let state = &world.state;
    assert!(state.authorize(&certificate, Operation::Look, "").is_ok());
    for change in [AccessChange::Secret { hash: None }, AccessChange::Retire] {
        assert_eq!(state.check_user_change("ann", &change), Ok(()));
    }
}

#[test]
fn a_full_list_of_deleted_users_admits_new_names_and_forgets_no_working_certificate() {
    for (has_secret, deletion) in [
        (false, Err(LastingAccess::ForgottenCertificate)),
        (true, Ok(())),
    ] {
        let mut state = world_with(&[], has_secret).state;
        let deleted = (0..10_000).map(|number| format!("u{number}"));
        Arc::make_mut(&mut state.access).retired = deleted.collect();
        let check = |user: &str, change| state.check_user_change(user, &change);

        assert_eq!(check("new", add(false)), Ok(()));
        assert_eq!(check("u7", add(false)), Err(LastingAccess::OldCertificate));
        assert_eq!(check("ann", AccessChange::Retire), deletion);
    }
}

#[test]
fn a_deleted_users_redrive_keeps_the_name_taken() {
    let mut world = world_with(&["a"], true);
    start_move_task(&mut world, "bob");

    let refusal = world.state.check_user_change("bob", &add(true));

    assert_eq!(refusal, Err(LastingAccess::OldRedrive(name("a"))));
}

#[test]
fn only_another_users_move_task_outlives_a_revocation() {
    let mut world = world_with(&["a", "mine"], true);

    start_move_task(&mut world, "ann");
    assert_eq!(routes_into_mine(&world), []);

    start_move_task(&mut world, "bob");
    assert_eq!(routes_into_mine(&world), [CopyRoute::MoveTask]);
}

#[test]
fn records_are_followed_through_topics_that_the_user_could_never_read() {
    let mut world = world_with(&["a", "b", "c"], true);
    let only_a = AccessChange::Grants {
        revoke: None,
        grant: ["consume:a".parse().unwrap()].into(),
    };
    change_ann(&mut world, only_a);
    let send_dead_letters = |world: &mut World, from, to: &str| {
        let to = TopicName(String::from(to));
        edit(world, from, |topic| topic.settings.dead_letter = Some(to));
    };

    for (from, to) in [("a", "b"), ("b", "c"), ("c", "b")] {
        send_dead_letters(&mut world, from, to);
    }
    assert_eq!(routes_into_mine(&world), []);

    // That topic does not exist yet.
    send_dead_letters(&mut world, "c", "mine");
    assert_eq!(routes_into_mine(&world), [CopyRoute::DeadLetters]);
}
